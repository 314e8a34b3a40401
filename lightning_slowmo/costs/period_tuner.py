"""Chooses the schedule of ``Lean``: the interval between two fragments, and from timings the period and the overlap."""

from collections.abc import Sequence
from math import ceil
from typing import NamedTuple

SHORTEST, LONGEST = 2, 500
"""Bounds of the period."""

MOST_FRAGMENTS = 12
"""Largest number of fragments that :func:`sync_interval` gives."""

BUDGET = 0.05
"""Fraction of the training time that syncs may take on the training thread."""

LONGEST_FOR_COMPUTE = 24
"""Sync compute alone does not lengthen the period beyond this; with very short steps it exceeds the budget instead."""

MARGIN = 1.15
"""Safety factor on the transfer time."""

WINDOW = 3
"""Number of recent syncs whose timings must agree on a change. One stall delays at most the two that are in flight."""

HYSTERESIS = 0.8
"""A period or overlap is shortened only to this fraction or less, so that noise does not change the schedule."""

INACCURATE = 12
"""Period from which accuracy was measurably below DDP's, when it was used from the first step."""

STREAMED_PERIODS = (*range(2, 2 * MOST_FRAGMENTS, 2), *range(2 * MOST_FRAGMENTS, LONGEST, MOST_FRAGMENTS))
"""The periods that divide into many fragments."""


class Timing(NamedTuple):
    """The durations around a sync of the whole model, in seconds.

    Attributes:
        step: one training step, without sync compute and waiting.
        transfer: from the launch of the all-reduce until its result is available.
        compute: the sync's work on the training thread.
        latency: the part of ``transfer`` that an empty all-reduce takes as well.
    """

    step: float
    transfer: float
    compute: float
    latency: float = 0.0


def sync_interval(period: int, overlap: int) -> int:
    """Return the steps between two fragments: two if that divides the period, with at most two all-reduces in flight.

    Example:
        >>> sync_interval(6, 2), sync_interval(24, 6), sync_interval(100, 2), sync_interval(7, 2)
        (2, 3, 10, 7)
    """
    least = max(2, ceil(overlap / 2), ceil(period / MOST_FRAGMENTS))
    return next((steps for steps in range(least, period) if period % steps == 0), period)


def choose(
    timings: Sequence[Timing],
    period: int,
    overlap: int,
    max_overlap: int = LONGEST,
    streamed: bool = True,
    longest_for_compute: int = LONGEST_FOR_COMPUTE,
) -> tuple[int, int]:
    """Return the shortest period and overlap that hide the transfer and keep the sync within :data:`BUDGET`.

    The schedule changes only as far as all timings agree, so a single stall does not change it.

    Args:
        timings: the timings of recent syncs.
        period: the current period.
        overlap: the current overlap.
        max_overlap: upper bound of the overlap. The wait for the rest of a transfer counts against the budget.
        streamed: whether the model is sent in fragments, at the intervals of :func:`sync_interval`.
        longest_for_compute: the period beyond which only the link lengthens it.

    Example:
        >>> choose([Timing(step=0.1, transfer=0.5, compute=0.01)], period=2, overlap=2)
        (6, 2)
    """
    needed = [_shortest(timing, max_overlap, streamed and max_overlap > 0, longest_for_compute) for timing in timings]
    periods, overlaps = zip(*needed, strict=True)
    if min(periods) > period or max(periods) <= HYSTERESIS * period:
        return min(needed) if min(periods) > period else max(needed)
    if min(overlaps) > overlap or (set(periods) == {period} and max(overlaps) <= HYSTERESIS * overlap):
        return period, min(min(overlaps) if min(overlaps) > overlap else max(overlaps), period)
    return period, overlap


def _shortest(timing: Timing, max_overlap: int, streamed: bool, longest_for_compute: int) -> tuple[int, int]:
    """Return the schedule for one timing: the bandwidth bounds the period, and the latency the overlap."""
    transfer, compute, latency = (seconds / max(timing.step, 1e-9) for seconds in timing[1:])  # in steps
    sending = max(transfer - latency, 0.0)

    def waiting(period: int, overlap: int, margin: float) -> float:
        fragments = period // sync_interval(period, overlap) if streamed else 1
        return max(margin * sending - period, margin * sending + fragments * (margin * latency - overlap))

    least = max(min(compute / BUDGET, longest_for_compute), MARGIN * sending)
    for period in (p for p in (STREAMED_PERIODS if streamed else range(SHORTEST, LONGEST)) if p >= least):
        for overlap in range(max(1, ceil(MARGIN * latency)), min(period, max_overlap) + 1):
            if waiting(period, overlap, MARGIN) <= 0:
                return period, overlap
        if max_overlap < period and waiting(period, max_overlap, 1.0) + compute <= BUDGET * period:
            return period, max_overlap
    return LONGEST, min(max_overlap, LONGEST)
