"""The schedule of ``Lean``: how its periods are divided into fragments, and for how long each is in flight."""

from dataclasses import dataclass
from typing import NamedTuple

from lightning_slowmo.costs.period_tuner import sync_interval
from lightning_slowmo.runtime.schedules import PostLocal, Schedule, Stages, as_schedule, fragment_count

PERIODS = Stages({0: 6, 400: 12, 1200: 24})
"""The default periods: shorter while the model changes fast."""

START = 6
"""Under Adam, :data:`PERIODS` has a period of 2 before this step, because the first steps move the model the most.

Over SGD's momentum, so short a period can resonate with the overlap.
"""

LONGEST_DEFAULT_OVERLAP = 6
"""The overlap, unless it is given or the interval between two fragments is shorter."""


class Stage(NamedTuple):
    """The steps between two all-reduces, the number of fragments, and the steps that overlap with each all-reduce."""

    interval: int
    fragments: int
    overlap: int


@dataclass(frozen=True)
class LeanSchedule:
    """The arguments ``sync_every``, ``overlap`` and ``fragments`` of Lean, and whether it is streamed."""

    periods: int | Schedule
    overlap: int | Stages | None
    fragments: int | None
    streamed: bool

    def stage(self, step: int, epoch: int, rate: float = 0.0) -> Stage:
        """Return the stage at an optimizer step, in an epoch, and for ``QSR`` at a learning rate."""
        periods = as_schedule(self.periods.every if isinstance(self.periods, PostLocal) else self.periods)
        period = periods.period(step, rate, epoch)
        overlap = None if self.overlap is None else as_schedule(self.overlap).period(step, rate, epoch)
        if self.streamed and self.fragments is None:
            interval = sync_interval(period, overlap or 0)
        else:
            interval = periods.longest // most if (most := fragment_count(periods, self.fragments)) > 1 else period
        overlap = min(interval, LONGEST_DEFAULT_OVERLAP) if overlap is None else overlap
        return Stage(interval, period // interval, overlap)
