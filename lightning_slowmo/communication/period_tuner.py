"""Chooses the period and the overlap of ``Lean(sync_every="auto")`` from timings."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import NamedTuple

SHORTEST, LONGEST = 2, 500
"""Bounds of the period."""

BUDGET = 0.05
"""Fraction of the training time that syncs may take on the training thread."""

LONGEST_FOR_COMPUTE = 24
"""Sync compute alone does not lengthen the period beyond this; with very short steps it exceeds the budget instead."""

MARGIN = 1.15
"""Safety factor on the transfer time."""

WINDOW = 3
"""Number of recent syncs whose timings count."""

HYSTERESIS = 0.8
"""A period or overlap is shortened only to this fraction or less, so that noise does not change the schedule."""

PROBE = 0.65
"""If a transfer is only known to have ended within the overlap, it is assumed to have taken this fraction of it."""

INACCURATE = 12
"""Period from which accuracy was measurably below DDP's, when it was used from the first step."""


class Timing(NamedTuple):
    """The durations around one sync, in seconds.

    Attributes:
        step: one training step, without sync compute and waiting.
        transfer: from the launch of the all-reduce until its result is available.
        compute: the sync's work on the training thread.
    """

    step: float
    transfer: float
    compute: float


def choose(timings: Sequence[Timing], period: int, overlap: int, max_overlap: int = LONGEST) -> tuple[int, int]:
    """Return the shortest period and overlap that hide the transfer and keep the sync within :data:`BUDGET`.

    A slower link lengthens them at once; a faster link shortens them after :data:`WINDOW` syncs.

    Args:
        timings: the timings of recent syncs.
        period: the current period.
        overlap: the current overlap.
        max_overlap: upper bound of the overlap. The wait for the rest of a transfer counts against the budget.

    Example:
        >>> choose([Timing(step=0.1, transfer=0.5, compute=0.01)], period=2, overlap=2)
        (6, 6)
    """
    steps, transfers, computes = zip(*timings, strict=True)
    step = max(min(steps), 1e-9)
    transfer, compute = max(transfers) / step, min(computes) / step  # in steps; one-off costs inflate the compute time
    overlap = min(_settle(overlap, max(1, ceil(MARGIN * transfer))), max_overlap, LONGEST)
    for_waiting = ceil((compute + transfer - overlap) / BUDGET) if transfer > overlap else 0
    for_compute = min(ceil(compute / BUDGET), LONGEST_FOR_COMPUTE) if len(timings) > 1 else 0
    return min(_settle(period, max(SHORTEST, overlap, for_waiting, for_compute)), LONGEST), overlap


def _settle(current: int, needed: int) -> int:
    return current if HYSTERESIS * current < needed <= current else needed
