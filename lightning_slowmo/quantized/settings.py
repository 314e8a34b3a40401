"""The settings of the quantized all-reduce, which its hooks share with its simulation."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torch.optim import Optimizer

from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.quantized.advice import warn_of_optimizers
from lightning_slowmo.runtime.base import Algorithm


@dataclass(frozen=True)
class QuantizedSettings(Algorithm):
    """How gradients are rounded. :class:`~lightning_slowmo.Quantized` describes the fields."""

    bits: int = 4
    seed: int = 0
    error_feedback: bool = False

    def __post_init__(self) -> None:
        check("bits", self.bits, isinstance(self.bits, int) and self.bits in (4, 8), "4 or 8")
        check_integer("seed", self.seed, 0)
        check("error_feedback", self.error_feedback, isinstance(self.error_feedback, bool), "True or False")

    def _warn_of(self, optimizers: Iterable[Optimizer]) -> bool:
        """Warn once if some optimizers need error feedback or more bits, and return whether they do."""
        return warn_of_optimizers(optimizers, self.bits, self.error_feedback)
