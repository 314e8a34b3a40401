"""Times the intervals between two control messages, which carry the durations to the other processes."""

import time
from contextlib import ExitStack
from typing import NamedTuple
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.user_collectives import COLLECTIVE_PATCHES
from lightning_slowmo.communication.wait_clock import WAITS, WaitRecorder
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.quantized.masks import gradient_hooks
from lightning_slowmo.quantized.precision import classify
from lightning_slowmo.quantized.run_setting import setting_of
from lightning_slowmo.runtime.model_tensors import embedding_tables
from lightning_slowmo.runtime.time_split import Interval, TimeSplit


class Reading(NamedTuple):
    """The counters of this process."""

    steps: int
    seconds: float
    own_waits: float
    other_waits: float
    sent: int
    in_flight: float
    untimed: int

    def since(self, start: Reading) -> Interval:
        """Return the interval between two readings."""
        steps = max(self.steps - start.steps, 0)
        elsewhere = self.other_waits - start.other_waits
        waiting = self.own_waits - start.own_waits + elsewhere
        return Interval(
            steps=steps,
            computing=self.seconds - start.seconds - waiting,
            waiting=waiting,
            sent=self.sent - start.sent,
            in_flight=self.in_flight - start.in_flight,
            elsewhere=elsewhere,
            untimed=min(max(self.untimed - start.untimed, 0), steps),
        )


class SyncTimer:
    """Measures one process from its first step on, except in pauses. Simulated workers have no time of their own.

    Attributes:
        split: the result.
    """

    def __init__(self, replica: Replica, workers: Workers) -> None:
        self._replica = replica
        self._workers = workers
        self._recorder: WaitRecorder | None = None
        self._start: Reading | None = None  # of the time that _measured lacks; None in a pause
        self._measured = Interval()  # since the last control message
        self._paused_at = 0.0
        self._touched: dict[Tensor, Tensor | float] = {}  # in the first step; a GPU's is read only for the advice
        self._resources = ExitStack()
        finalize(self, self._resources.close)  # a loop may end without either call
        self.split = TimeSplit(self._setting, logs=workers.control is not None and workers.control.rank() == 0)
        self.split.places = [*enumerate(workers.hosts)]

    def after_step(self) -> None:
        """Start the clock, unless it runs."""
        if self._recorder is None and self._workers.hosts and self._workers.size > 1:
            self._touched = {table: _touched_rows(table) for table in embedding_tables(self._replica.module)}
            gpus = (p.device for p in self._replica.parameters() if p.is_cuda)
            self._recorder = WaitRecorder(next(gpus, torch.device("cpu")), self._workers.peers)
            self._resources.callback(self._recorder.close)
            self._resources.enter_context(COLLECTIVE_PATCHES.applied())
            self._paused_at = time.perf_counter()
        self.resume()

    def pause(self) -> None:
        """Stop the clock until the next batch. All processes do that at the same time."""
        if self._start:
            self._measure()
            self._start = None
            self._paused_at = time.perf_counter()

    def resume(self) -> None:
        """End a pause, and take the waits back from another model's timer."""
        if self._recorder is None:
            return
        if WAITS.recorder is not self._recorder:
            self._measured += Interval(shared=int(WAITS.recorder is not None))
            self._recorder.activate()
        if self._start is None:
            self._start = self._read()
            self._measured += Interval(paused=self._start.seconds - self._paused_at)

    def end_interval(self) -> Interval:
        """Return the interval since the previous call."""
        self._measure()
        interval = self._measured
        self._measured = Interval()
        return interval

    def finish(self) -> None:
        """Add the last wait, stop the clock, and log the result."""
        if self._recorder:
            last = self.end_interval()
            self.split.add(last, np.tile(last.times, self._workers.processes))
            self.split.explain()
        self.close()

    def close(self) -> None:
        """Stop the clock, remove the patches, and drop the marks."""
        self._resources.close()
        self._recorder = self._start = None

    def _measure(self) -> None:
        if self._start:
            now = self._read()
            self._measured += now.since(self._start)
            self._start = now

    def _read(self) -> Reading:
        assert self._recorder
        return Reading(
            steps=self._replica.steps,
            seconds=time.perf_counter(),
            own_waits=self._recorder.waits.own.seconds,
            other_waits=self._recorder.waits.other.seconds,
            sent=self._workers.sent,
            in_flight=WAITS.in_flight + self._recorder.waits.transfers.seconds,
            untimed=WAITS.untimed,
        )

    def _setting(self) -> Setting:
        replica = self._replica
        name = replica.settings._preset or type(replica.settings).__name__.lower()
        touched = {table: min(1.0, self._workers.size * float(share)) for table, share in self._touched.items()}
        parameters = replica.parameters()
        masked = {p for p in parameters if gradient_hooks(p)}
        optimizers = classify(replica.optimizers)
        return setting_of(name, parameters, self._workers.size, optimizers, touched, masked, replica.steps)


def _touched_rows(table: Tensor) -> Tensor | float:
    """Return the share of a table's rows that have a gradient on this worker, or 1 if the gradient is gone."""
    if table.grad is None or table.grad.is_sparse or not (rows := local_tensor(table.grad)).numel():
        return 1.0
    return rows.any(1).float().mean()
