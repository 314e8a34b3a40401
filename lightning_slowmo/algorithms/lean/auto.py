"""The runtime of ``Lean(sync_every="auto")``, which measures the steps and the link."""

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, cached_property

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.lean.loop import LeanLoop
from lightning_slowmo.algorithms.lean.schedule import PERIODS, Stage
from lightning_slowmo.communication.buckets import local_tensor, wait_for
from lightning_slowmo.communication.transfer import Transfer
from lightning_slowmo.communication.wait_clock import blocked_seconds
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs import period_tuner
from lightning_slowmo.costs.period_tuner import SHORTEST, WINDOW, Timing
lazy from lightning_slowmo.algorithms.lean.config import Lean


class AutoLeanLoop(LeanLoop):
    """At each sync the workers all-gather their timings, and so choose the same period and overlap.

    Attributes:
        stages: the step, period and overlap of every change so far.
        timings: the workers' combined timings of recent syncs.
    """

    counters = (*LeanLoop.counters, "stages", "timings")

    def __init__(self, config: Lean, optimizer: Optimizer, workers: Workers) -> None:
        super().__init__(config, optimizer, workers)
        limit = self.schedule.overlap
        self.max_overlap = limit if isinstance(limit, int) else period_tuner.LONGEST
        self.stages: list[list[int]] = [[0, SHORTEST, min(1, self.max_overlap)]]
        self.timings: list[list[float]] = []
        self._launched: deque[tuple[int, Transfer | None, Stage]] = deque()  # each pending sync, with its step
        self._applied: tuple[Transfer | None, Stage] | None = None  # the last sync whose result was applied
        self._last_sync: tuple[float, int] | None = None  # its time and step
        self._busy = self._waited = 0.0  # seconds since then: in syncs and outer steps, and of these in waits
        self._gathering: Callable[[], Tensor] | None = None
        self._warned = False

    def stage(self) -> Stage:
        """Return the stage that was chosen last."""
        _, period, overlap = self.stages[-1]
        return replace(self.schedule, periods=period, overlap=overlap).stage(self.steps, self.epoch)

    def sync(self) -> None:
        """Collective: choose the next period and overlap, and launch the all-reduce."""
        if self.passive:
            super().sync()
            return
        if self.workers.group is not None and self.workers.size > 1:  # simulated workers have no link to measure
            self._tune()
        with self._timed():
            super().sync()
        self._launched.append((self.steps, self._transfer, self.stage()))

    def rows_sent_next(self) -> list[Tensor]:
        """Return all parameters, because the sync itself may choose other fragments."""
        return self.trained_parameters()

    def _apply_oldest(self) -> None:
        while self._launched and self._launched[0][0] <= self.pending_syncs[0].step:
            self._applied = self._launched.popleft()[1:]
        with self._timed():
            super()._apply_oldest()

    @contextmanager
    def _timed(self) -> Iterator[None]:
        """Count this context as a part of a sync. A nested one is not counted twice."""
        busy = self._busy - time.perf_counter()
        waited = self._waited - blocked_seconds()
        yield
        self._busy = busy + time.perf_counter()
        self._waited = waited + blocked_seconds()

    def launch_deferred(self) -> None:
        """Launch the all-gather phases that the training thread runs, and count that as a part of the sync."""
        with self._timed():
            super().launch_deferred()

    @cached_property
    def _latency(self) -> float:
        """Collective: the seconds that the two phases of an all-reduce take for one number, at best."""
        x, durations = local_tensor(self.trained_parameters()[0]).new_zeros(self.workers.size, 1), []
        with self.workers.overhead(), self.workers.in_background(self.max_overlap > 0):
            for _ in range(3):
                start = time.perf_counter()
                received = wait_for(self.workers.all_to_all(x))
                wait_for(self.workers.all_gather(received[0])).cpu()
                durations.append(time.perf_counter() - start)
        return min(durations)

    def _measure(self) -> Timing | None:
        """Return this worker's timing since the last sync, scaled to a sync of the whole model."""
        latency = self._latency if self.uses_previous_control else 0.0
        last, self._last_sync = self._last_sync, (time.perf_counter(), self.steps)
        busy, waited, self._busy, self._waited = self._busy, self._waited, 0.0, 0.0
        if last is None or self._applied is None:
            return None
        step = (self._last_sync[0] - last[0] - busy) / max(self.steps - last[1], 1)
        transfer, (_, fragments, _) = self._applied
        seconds = waited if transfer is None or transfer.seconds is None else transfer.seconds
        return Timing(step, latency + fragments * max(seconds - latency, 0.0), fragments * (busy - waited), latency)

    def _tune(self) -> None:
        """Collective: combine the workers' timings, and update the schedule. Streamed syncs use the previous ones."""
        message = torch.tensor([self.workers.rank, *(self._measure() or [0.0] * 4)], dtype=torch.float32)
        gathering = cache(self.workers.gather_numbers(message))
        if self.uses_previous_control:
            gathering, self._gathering = self._gathering, gathering  # type: ignore[assignment]
        if gathering is None or not (rows := slowest_of_each_worker(gathering())):
            return
        # The slowest worker sets the pace, and it alone does not also wait for stragglers in a transfer.
        step, transfer, compute, latency = (
            f(x) for f, x in zip((max, min, max, min), zip(*rows, strict=True), strict=True)
        )
        self.timings = [*self.timings, [step, transfer, compute, latency]][-WINDOW:]
        if len(self.timings) < WINDOW:
            return
        limits = (
            self.max_overlap,
            self.uses_previous_control and not self.schedule.fragments,
            PERIODS.period(self.steps, 0.0),
        )
        _, period, overlap = self.stages[-1]
        chosen = period_tuner.choose([Timing(*row) for row in self.timings], period, overlap, *limits)
        if chosen != (period, overlap):
            self.stages = [*self.stages, [self.steps, *chosen]]
        if chosen[0] >= max(period_tuner.INACCURATE, limits[2] + 1) and not self._warned and self.workers.rank == 0:
            self._warned = True
            warnings.warn(
                f'sync_every="auto" has chosen a period of {chosen[0]} steps, which can cost accuracy: a step takes '
                f"{step:.2g} s, a transfer {transfer:.2g} s and a sync's computation {compute:.2g} s. Lengthen the "
                "steps with a larger batch or gradient accumulation, or accept waiting with sync_every=6.",
                stacklevel=2,
            )

    def finish(self) -> None:
        """End training, also for the all-gather of timings that is in flight."""
        if self._gathering:
            self._gathering()
        super().finish()

    def metrics(self) -> dict[str, float]:
        """Return the period and the overlap that were chosen last."""
        return {"sync/period": self.stages[-1][1], "sync/overlap": self.stages[-1][2]}

    def summary(self) -> str:
        """Return the arguments of a fixed schedule that reproduces this run."""
        periods, overlaps = (_changes({stage[0]: stage[column] for stage in self.stages}) for column in (1, 2))
        overlap = f"Stages({overlaps})" if self.max_overlap else 0
        fragments = self.schedule.fragments if self.uses_previous_control else 1
        return (
            f"To repeat this run with a fixed schedule: sync_every=Stages({periods}), overlap={overlap}, {fragments=}"
        )


def slowest_of_each_worker(rows: Tensor) -> list[Timing]:
    """Return one timing per worker that has any, given the rank of each process's worker and that process's timing."""
    slowest = (rows[rows[:, 0] == rank, 1:].amax(0).tolist() for rank in rows[:, 0].unique())
    return [Timing(*row) for row in slowest if row[0]]


def _changes(values: Mapping[int, int]) -> dict[int, int]:
    """Return the entries whose value differs from that of the previous entry."""
    pairs = zip(values.items(), [None, *values.values()], strict=False)
    return {step: value for (step, value), previous in pairs if value != previous}
