"""How the hooks of DDP and of FSDP2 get their precision, what they save, and how they resume."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor

from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.masks import MaskWatch
from lightning_slowmo.quantized.precision import OptimizerWatch, check_optimizers, leaves_choice
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.runtime.settings import resumed, stored


class ResumableHook(ABC):
    """A hook whose rounding follows from its settings, its optimizers and its number of backward passes."""

    passes: int
    _config: QuantizedSettings
    _optimizers: OptimizerWatch
    _masks: MaskWatch

    def state_dict(self) -> dict[str, Any]:
        """Return the settings, the kinds of optimizers and the number of backward passes, as plain data.

        This sets the residuals of error feedback to zero. Call it on all ranks, and a resume is bit-exact.
        """
        self._restart()
        return {"passes": self.passes, "settings": stored(self._config), "optimizers": dict(self._optimizers.kinds)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Collective: restore the result of :meth:`state_dict`, except the settings that were passed explicitly."""
        self._use(resumed(self._config, state["settings"]))
        self._optimizers.resume(state["optimizers"])
        self.passes = state["passes"]
        self._restart()

    def _use(self, config: QuantizedSettings) -> None:
        """Collective: round with a configuration from the next backward pass on."""
        before, self._config = self._config, config
        if config != before:
            self._rebuild()

    def _choose(self, optimizers: Iterable[Any] = ()) -> None:
        """Collective: choose the precision and log it, if that is due. A loop shows the optimizers that it knows."""
        if self._optimizers.due:
            if self._rounds and leaves_choice(self._config):
                self._optimizers.look(optimizers, lambda value: self._maxima([value])[0], self._ranks)
                check_optimizers(self._config, self._optimizers.kinds)
            else:
                self._optimizers.close()
            if self._rounds and self._config.bits == TILE_BITS:
                self._masks.look(self._maxima, self._ranks)
            self._optimizers.due = False
            self._apply_choice()

    def _watch(self, parameters: Collection[Tensor]) -> None:
        """Start to watch the optimizers and the gradient hooks of some parameters, which decide the precision."""
        self._optimizers = OptimizerWatch(parameters)
        self._masks = MaskWatch(parameters)

    def _stop_watching(self) -> None:
        self._optimizers.close()
        self._masks = MaskWatch(())

    def _check_choice(self) -> None:
        """Make the choice due if all ranks have found new optimizers or hooks. They call this when a pass begins."""
        self._optimizers.begin_pass()
        self._optimizers.due |= self._masks.all_have_new_hooks()

    def _choose_if_given(self) -> None:
        """Take a precision that no optimizer affects at once, and leave any other to the first backward pass."""
        if not (self._rounds and leaves_choice(self._config)):
            self._choose()

    @property
    @abstractmethod
    def _rounds(self) -> bool:
        """Whether there are several workers. A single one rounds nothing."""

    @property
    @abstractmethod
    def _ranks(self) -> int:
        """The number of processes that all-reduce together."""

    @abstractmethod
    def _maxima(self, values: Sequence[int]) -> list[int]:
        """Collective: return the element-wise maximum over all ranks."""

    @abstractmethod
    def _apply_choice(self) -> None:
        """Give the all-reduces the precision for the optimizers, and log it."""

    @abstractmethod
    def _restart(self) -> None:
        """Forget what affects error feedback and is not saved, so that a run and its resume continue alike."""

    @abstractmethod
    def _rebuild(self) -> None:
        """Collective: replace the all-reduces by those of the current configuration."""
