"""What the hooks of DDP and of FSDP2 save, and how they resume."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.runtime.settings import resumed, stored


class ResumableHook(ABC):
    """A hook whose rounding follows from its settings and its number of backward passes."""

    passes: int
    _config: QuantizedSettings

    def state_dict(self) -> dict[str, Any]:
        """Return the settings and the number of backward passes, as plain data for a checkpoint.

        This sets the residuals of error feedback to zero. Call it on all ranks, and a resume is bit-exact.
        """
        self._restart()
        return {"passes": self.passes, "settings": stored(self._config)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Collective: restore the result of :meth:`state_dict`, except the settings that were passed explicitly."""
        self._use(resumed(self._config, state["settings"]))
        self.passes = state["passes"]
        self._restart()

    def _use(self, config: QuantizedSettings) -> None:
        """Collective: round with a configuration from the next backward pass on."""
        before, self._config = self._config, config
        if config != before:
            self._rebuild()

    @abstractmethod
    def _restart(self) -> None:
        """Forget what affects error feedback and is not saved, so that a run and its resume continue alike."""

    @abstractmethod
    def _rebuild(self) -> None:
        """Collective: replace the all-reduces by those of the current configuration."""
