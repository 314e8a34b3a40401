"""The interface between a benchmark problem, the training loop and the result tables."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Protocol

from torch import Tensor

Split = tuple[Tensor, ...]
"""Samples, as tensors of shape [samples, ...] or [workers, samples, ...]."""


@dataclass(frozen=True)
class Measure:
    """An evaluation metric.

    Attributes:
        name: name of the metric, including its unit.
        digits: number of decimal places to print.
        lower: whether lower is better.
    """

    name: str
    digits: int
    lower: bool = False

    def merit(self, value: float) -> float:
        """Convert a value to a score for which higher is better; minus infinity if the run diverged.

        Example:
            >>> bits = Measure("bits per character", 3, lower=True)
            >>> bits.merit(2.5) > bits.merit(2.6) > bits.merit(float("nan"))
            True
        """
        if not isfinite(value):
            return float("-inf")
        return -value if self.lower else value


class Problem(Protocol):
    """Data and a model. Each parameter is stacked over the workers in one tensor."""

    @property
    def measure(self) -> Measure:
        """The metric that :meth:`rating` returns."""

    @property
    def hidden(self) -> frozenset[int]:
        """The indices of the hidden layers' weight matrices, which Muon trains."""

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the training split, and held-out training data if ``held_out``, otherwise the test split."""

    def initial(self, seed: int) -> list[Tensor]:
        """Return the initial parameters of one model."""

    def loss(self, values: Sequence[Tensor], examples: Split) -> Tensor:
        """Return the mean loss of each worker's model on that worker's samples, summed over the workers.

        Args:
            values: parameters, [workers, ...].
            examples: samples, [workers, samples, ...].
        """

    def rating(self, values: Sequence[Tensor], split: Split) -> float:
        """Return the metric of one model on a split."""
