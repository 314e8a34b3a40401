"""Splits a run's time into computing, waiting for a slower rank and waiting for the link, and explains the result.

Each process measures how long it has computed and waited in some interval, such as a step, and the processes exchange
these durations. No clocks are compared. A process has waited for a slower rank for as long as the slowest one has
computed longer, and for the link otherwise. Validations and checkpoints belong to no part, and neither does the wait
for a rank that has taken longer over them.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import Any

import numpy as np
from numpy import ndarray

from lightning_slowmo.communication.wait_clock import Interval
from lightning_slowmo.costs.advice import FEWER_BYTES, NEGLIGIBLE, Measured, Setting, advice
from lightning_slowmo.runtime.report import SyncReport

log = logging.getLogger("lightning.pytorch.time_split")
"""A logger below Lightning's, so that a program which silences Lightning's banners can keep the explanation."""

UNSETTLED_STEPS = 12
"""The first steps, which compile and allocate. The explanation during a run and all estimates leave them out."""

FEWEST_STEPS, FEWEST_SECONDS = 24, 10.0
"""What these cover at least."""


@dataclass
class Totals:
    """The sums of some intervals.

    Attributes:
        own: this process's.
        lag: by how much longer the slowest process of each interval has computed.
        pause_lag: what the other processes' longer pauses have added to that.
        computing: by rank, the seconds of computing.
        in_flight: by rank, the seconds of transfers.
        steps_behind: by rank, the steps in which it has computed clearly longer than the fastest.
    """

    own: Interval = field(default_factory=Interval)
    lag: float = 0.0
    pause_lag: float = 0.0
    computing: ndarray | float = 0.0
    in_flight: ndarray | float = 0.0
    steps_behind: ndarray | int = 0

    @classmethod
    def of(cls, own: Interval, times: ndarray) -> Totals:
        """Return the totals of one interval, given each process's record of ``TIMES``."""
        computing = times["computing"].astype(float)
        slowest = float(computing.max())
        lag = max(slowest - own.computing, 0.0)
        pause_lag = max(float((computing + times["paused"]).max()) - own.computing - own.paused - lag, 0.0)
        is_behind = computing > computing.min() + NEGLIGIBLE * slowest / 2
        return cls(own, lag, pause_lag, computing, times["in_flight"].astype(float), own.steps * is_behind)

    def __add__(self, other: Totals) -> Totals:
        """Return the sums of both."""
        return Totals(*map(add, vars(self).values(), vars(other).values(), strict=True))

    @property
    def waiting(self) -> float:
        """The waits of the training steps."""
        return max(self.own.waiting - self.pause_lag, 0.0)

    @property
    def seconds(self) -> float:
        """The duration of the training steps."""
        return self.own.computing + self.waiting

    @property
    def rank_wait(self) -> float:
        """The wait for slower ranks. An overlap may hide a lag, or move its wait into a later interval."""
        return min(self.lag, self.waiting)

    @property
    def link_wait(self) -> float:
        """The rest of the waits."""
        return self.waiting - self.rank_wait

    @property
    def for_own_bytes(self) -> float:
        """The part of the wait for the link that another setting could shorten."""
        return min(self.link_wait, self.own.waiting - self.own.elsewhere)

    @property
    def link_rate(self) -> float | None:
        """The bits per second of the process whose transfers were shortest, and so have least waited for others."""
        seconds = float(np.min(self.in_flight))
        return 8 * self.own.sent / seconds if seconds > 0 and self.own.sent else None

    @property
    def reported_rate(self) -> float | None:
        """That rate if the steps wait for the link. Otherwise their computing sets it, and it is only a lower bound."""
        return self.link_rate if self.for_own_bytes > NEGLIGIBLE * self.seconds else None

    @property
    def suffice(self) -> bool:
        """Whether these are enough steps and seconds for an estimate."""
        return self.own.steps >= FEWEST_STEPS and self.seconds >= FEWEST_SECONDS


class TimeSplit:
    """Adds up the intervals of a run, and logs where the time goes.

    Attributes:
        logs: whether this process logs the explanations.
        places: the rank and the host of each process that is measured.
    """

    def __init__(self, setting: Callable[[], Setting], logs: bool) -> None:
        self._setting = setting
        self.logs = logs
        self.places: Sequence[tuple[int, str]] = ()
        self._totals = Totals()
        self._settled = Totals()
        self._has_explained = False

    def add(self, own: Interval, times: ndarray) -> None:
        """Add an interval, given each process's record of ``TIMES``."""
        new = Totals.of(own, times)
        if self._totals.own.steps >= UNSETTLED_STEPS:
            self._settled += new
        self._totals += new
        if not self._has_explained and self._settled.suffice:
            self._has_explained = True
            self._log("So far", self._settled)

    def added_to(self, report: SyncReport) -> SyncReport:
        """Return a report with the parts of the time, once they have been measured."""
        totals = self._totals
        if not totals.seconds:
            return report
        parts: dict[str, Any] = {
            "computing_seconds": totals.own.computing,
            "rank_wait_seconds": totals.rank_wait,
            "link_wait_seconds": totals.link_wait,
            "link_rate": totals.reported_rate,
        }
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
        computing, for_ranks, for_link = (
            _share(part, totals) for part in (totals.own.computing, totals.rank_wait, totals.link_wait)
        )
        shares = (
            f"this process has computed for {computing} of its time, and waited {for_ranks} for other ranks and "
            f"{for_link} for the link"
        )
        if rate := totals.reported_rate:
            shares += f", which has reached {rate / 1e6:,.0f} Mbit/s"
        few = max(NEGLIGIBLE * totals.own.steps, 2)
        if untimed := sorted(name for name, steps in totals.own.untimed.items() if steps > few):
            return f"{shares}. Its waits in {' and '.join(untimed)} cannot be timed, and count as computing."
        return ". ".join(filter(None, [shares, self._slowest(totals), self._advice(totals)])) + "."

    def _slowest(self, totals: Totals) -> str:
        """Name a rank that is slow in most steps. Work that one rank does now and then, such as a save, names none."""
        computing = np.asarray(totals.computing)
        slowest, idle = int(computing.argmax()), float(np.ptp(computing))
        if idle <= NEGLIGIBLE * totals.seconds or np.asarray(totals.steps_behind)[slowest] <= totals.own.steps / 2:
            return ""
        rank, host = self.places[slowest]
        return f"Rank {rank} on {host} is the slowest, and leaves the fastest idle for {_share(idle, totals)}"

    def _advice(self, totals: Totals) -> str:
        own, seconds = totals.own, totals.seconds
        if totals.link_wait > NEGLIGIBLE * seconds and own.sent <= FEWER_BYTES * (own.sent + own.buffers):
            share = 100 * own.buffers / (own.sent + own.buffers)
            return (
                f"Broadcasts, such as DDP's of its buffers, are {share:.0f} % of the bytes. If the buffers are "
                "constant, or may differ between the ranks, pass forward_sync_buffers=False"
            )
        if totals.link_wait - totals.for_own_bytes > max(totals.for_own_bytes, NEGLIGIBLE * seconds):
            return "Most of the wait for the link is in other collectives, such as those of sync_dist=True"
        return self._estimate()

    def _estimate(self) -> str:
        settled, steps = self._settled, self._settled.own.steps
        if not (settled.suffice and settled.link_rate):
            return ""
        step = Measured(
            computing=(settled.seconds - settled.for_own_bytes) / steps,
            seconds=settled.seconds / steps,
            sent=settled.own.sent / steps,
            bandwidth=settled.link_rate,
        )
        return advice(self._setting(), step)


def _share(seconds: float, totals: Totals) -> str:
    return f"{100 * seconds / totals.seconds:.0f} %"
