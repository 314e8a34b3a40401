"""Means and paired differences with 95 % confidence intervals from Student's t."""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from scipy.stats import t as student

ROUNDING = 1e-6
"""Relative rounding error of a metric, which runs compute in single precision."""


@dataclass(frozen=True)
class Difference:
    """The difference between two strategies, paired by seed.

    Attributes:
        mean: the mean difference.
        half: the half-width of its 95 % interval; None if it is undefined.
        seeds: the number of seeds that both strategies have.
    """

    mean: float
    half: float | None
    seeds: int

    @property
    def is_seen(self) -> bool:
        """Whether the difference is significant: its interval excludes 0. The false-positive rate is 5 %."""
        return self.half is not None and abs(self.mean) > self.half


def spread(values: Sequence[float]) -> float | None:
    """Return the sample standard deviation; None for a single value, NaN if a value is not finite."""
    if len(values) < 2:
        return None
    return statistics.stdev(values) if all(map(math.isfinite, values)) else math.nan


def half_interval(values: Sequence[float]) -> float | None:
    """Return the half-width of the mean's 95 % interval; None for a single value, or if a value is not finite.

    Example:
        >>> round(half_interval([1.0, 2.0, 3.0]), 3)
        2.484
    """
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return None
    return float(student.ppf(0.975, len(values) - 1)) * statistics.stdev(values) / math.sqrt(len(values))


def difference(values: Mapping[int, float], others: Mapping[int, float]) -> Difference | None:
    """Return ``values - others``, paired by seed: runs with the same seed share initial weights and data order.

    Args:
        values: one strategy's metric by seed.
        others: the baseline's metric by seed.

    Returns:
        The difference; None if the strategies have no seed in common.
    """
    pairs = [(value, others[seed]) for seed, value in values.items() if seed in others]
    if not pairs:
        return None
    above = [value - other for value, other in pairs]
    # Accuracy is discrete, so a few seeds can differ by the same amount by chance: a zero-width interval would mislead.
    alike = max(above) - min(above) <= ROUNDING * max(abs(value) for pair in pairs for value in pair)
    return Difference(statistics.fmean(above), None if alike else half_interval(above), len(above))
