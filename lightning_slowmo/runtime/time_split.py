"""Splits a run's time into computing, waiting for a slower rank and waiting for the link, and explains the result.

Each process measures how long it has computed and waited in some interval, such as a step, and the processes exchange
these durations. No clocks are compared. A process has waited for a slower rank for as long as the slowest one has
computed longer, and for the link otherwise. All that is not a wait in this package counts as computing.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy import ndarray

from lightning_slowmo.costs.advice import NEGLIGIBLE, Measured, Setting, advice
from lightning_slowmo.runtime.report import SyncReport

log = logging.getLogger("lightning.pytorch.time_split")
"""A logger below Lightning's, so that a program which silences Lightning's banners can keep the explanation."""

UNSETTLED_STEPS = 12
"""The first steps, which compile and allocate. The explanation during a run leaves them out."""

FEWEST_STEPS, FEWEST_SECONDS = 24, 10.0
"""What that explanation covers at least. Only a run of that many seconds gets advice."""


class Interval(NamedTuple):
    """One process's steps, its seconds of computing and of waiting, and the bytes that its worker has sent."""

    steps: int = 0
    computing: float = 0.0
    waiting: float = 0.0
    sent: int = 0


@dataclass
class Totals:
    """The sums of some intervals: this process's, and by rank the seconds of computing and of transfers in flight."""

    own: Interval = Interval()  # noqa: RUF009
    lag: float = 0.0  # by how much longer the slowest process of each interval has computed
    computing: ndarray | float = 0.0
    in_flight: ndarray | float = 0.0

    def add(self, own: Interval, computing: ndarray, in_flight: ndarray) -> None:
        """Add an interval."""
        self.own = Interval._make(a + b for a, b in zip(self.own, own, strict=True))
        self.lag += max(float(computing.max()) - own.computing, 0.0)
        self.computing, self.in_flight = self.computing + computing, self.in_flight + in_flight

    @property
    def seconds(self) -> float:
        """The duration of the intervals."""
        return self.own.computing + self.own.waiting

    @property
    def rank_wait(self) -> float:
        """The wait for slower ranks. An overlap may hide a lag, or move its wait into a later interval."""
        return min(self.lag, self.own.waiting)

    @property
    def link_rate(self) -> float | None:
        """The bits per second of the process whose transfers were shortest, and so have least waited for others."""
        seconds = float(np.min(self.in_flight))
        return 8 * self.own.sent / seconds if seconds > 0 and self.own.sent else None


class TimeSplit:
    """Adds up the intervals of a run, and logs where the time goes.

    Attributes:
        logs: whether this process logs the explanations.
        places: the rank and the host of each process that is measured.
    """

    def __init__(self, setting: Callable[[], Setting], logs: bool) -> None:
        self._setting, self.logs = setting, logs
        self.places: Sequence[tuple[int, str]] = ()
        self._totals = Totals()
        self._settled: Totals | None = Totals()  # None once it has been explained

    def add(self, own: Interval, computing: ndarray, in_flight: ndarray) -> None:
        """Add an interval, given each process's seconds of computing and of transfers in flight."""
        if self._settled and self._totals.own.steps >= UNSETTLED_STEPS:
            self._settled.add(own, computing, in_flight)
            if self._settled.own.steps >= FEWEST_STEPS and self._settled.seconds >= FEWEST_SECONDS:
                self._log("So far", self._settled)
                self._settled = None
        self._totals.add(own, computing, in_flight)

    def added_to(self, report: SyncReport) -> SyncReport:
        """Return a report with the parts of the time, if any has been measured."""
        totals = self._totals
        if not totals.seconds:
            return report
        waits = {"rank_wait_seconds": totals.rank_wait, "link_wait_seconds": totals.own.waiting - totals.rank_wait}
        parts: dict[str, Any] = {"computing_seconds": totals.own.computing, **waits, "link_rate": totals.link_rate}
        return SyncReport(**vars(report) | parts)  # replace() would read the drift from a GPU

    def explain(self) -> None:
        """Log where the time of the whole run has gone."""
        if self._totals.own.steps and self._totals.seconds:
            self._log("In all", self._totals)

    def _log(self, opening: str, totals: Totals) -> None:
        if not self.logs:
            return
        try:
            log.info("%s, %s", opening, self._describe(totals))
        except Exception as error:  # an estimate must not end a run
            log.warning("The time of this run cannot be explained, because of %r. Training is not affected.", error)

    def _describe(self, totals: Totals) -> str:
        own, seconds, rate, computing = totals.own, totals.seconds, totals.link_rate, np.asarray(totals.computing)
        link_wait = own.waiting - totals.rank_wait
        shares = [f"{100 * part / seconds:.0f} %" for part in (own.computing, totals.rank_wait, link_wait)]
        first = "this process has computed for {} of its time, and waited {} for other ranks and {} for the link"
        first = first.format(*shares) + (f", which has reached {rate / 1e6:,.0f} Mbit/s." if rate else ".")
        clauses = []
        if (idle := np.ptp(computing) / seconds) > NEGLIGIBLE:
            rank, host = self.places[int(computing.argmax())]
            clauses.append(f"Rank {rank} on {host} is the slowest, and leaves the fastest idle for {100 * idle:.0f} %")
        if rate and seconds >= FEWEST_SECONDS:
            step = Measured((seconds - link_wait) / own.steps, seconds / own.steps, own.sent / own.steps, rate)
            clauses.append(advice(self._setting(), step))
        second = ". ".join(filter(None, clauses))
        return f"{first} {second}." if second else first
