"""What the hooks of DDP and of FSDP2 save, and how they resume."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.runtime.settings import as_preset, overridden, resumed, stored


def quantized_with(bits: int | None, seed: int | None, error_feedback: bool | None) -> Quantized:
    """Return the preset ``"quantized"`` with the settings that the user has passed, which a resume keeps."""
    given = {"bits": bits, "seed": seed, "error_feedback": error_feedback}
    keywords = {name: value for name, value in given.items() if value is not None}
    return overridden(as_preset(Quantized(), "quantized"), keywords)


class ResumableHook(ABC):
    """A hook whose rounding follows from its settings and its number of backward passes."""

    passes: int
    _config: Quantized

    def state_dict(self) -> dict[str, Any]:
        """Return the settings and the number of backward passes, as plain data for a checkpoint."""
        return {"passes": self.passes, "settings": stored(self._config)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Collective: restore the result of :meth:`state_dict`, except the settings that were passed explicitly."""
        self._use(resumed(self._config, state["settings"]))
        self.passes = state["passes"]

    def _use(self, config: Quantized) -> None:
        """Collective: round with a configuration from the next backward pass on."""
        before, self._config = self._config, config
        if config != before:
            self._rebuild()

    @abstractmethod
    def _rebuild(self) -> None:
        """Collective: replace the all-reduces by those of the current configuration."""
