"""Reads the clock between two control messages, which carry the durations to the other processes."""

from weakref import finalize

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.collective_hooks import HookedClock
from lightning_slowmo.communication.marks import Mark
from lightning_slowmo.communication.wait_clock import Interval
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.quantized.masks import gradient_hooks
from lightning_slowmo.quantized.precision import classify
from lightning_slowmo.quantized.run_setting import setting_of
from lightning_slowmo.runtime.model_tensors import embedding_tables
from lightning_slowmo.runtime.time_split import TimeSplit


class SyncTimer:
    """Measures one process from its first step on, except in pauses. Simulated workers have no time of their own.

    Attributes:
        split: the result.
    """

    def __init__(self, replica: Replica, workers: Workers) -> None:
        self._replica = replica
        self._workers = workers
        self._clock: HookedClock | None = None
        self._measured = Interval()  # since the last control message
        self._last = Mark(), 0, 0  # the time, the steps and the bytes at which that ends
        self._touched: dict[Tensor, Tensor | float] = {}  # in the first step; a GPU's is read only for the advice
        self.split = TimeSplit(self._setting, logs=workers.control is not None and workers.control.rank() == 0)
        self.split.places = [*enumerate(workers.hosts)]

    def after_step(self) -> None:
        """Start the clock, unless it runs."""
        if self._clock is None and self._workers.hosts and self._workers.size > 1:
            self._touched = {table: _touched_rows(table) for table in embedding_tables(self._replica.module)}
            gpus = (p.device for p in self._replica.parameters() if p.is_cuda)
            self._clock = HookedClock(next(gpus, torch.device("cpu")), self._workers.peers)
            self._close_clock = finalize(self, self._clock.close)  # a loop may end without either call
            self._read()
        self.resume()

    def pause(self) -> None:
        """Stop the clock until the next batch. All processes do that at the same time."""
        if self._clock:
            self._measure()
            self._clock.is_paused = True

    def resume(self) -> None:
        """End a pause, and take the waits back from another model's clock."""
        if self._clock:
            if self._clock.is_paused:
                start, end, *_ = self._read()
                self._measured.paused += end.since(start)
            self._clock.begin()

    def end_interval(self) -> Interval:
        """Return the interval since the previous call."""
        self._measure()
        interval, self._measured = self._measured, Interval()
        return interval

    def finish(self) -> None:
        """Add the last wait, stop the clock, and log the result."""
        if self._clock:
            last = self.end_interval()
            self.split.add(last, np.tile(last.times, self._workers.processes))
            self.split.explain()
        self.close()

    def close(self) -> None:
        """Stop the clock, remove its hooks, and drop the marks."""
        if self._clock:
            self._close_clock()
            self._clock = None

    def _measure(self) -> None:
        if self._clock and not self._clock.is_paused:
            interval = self._clock.end_interval()
            start, end, interval.steps, interval.sent = self._read()
            self._clock.measure(interval, start, end)
            self._measured += interval

    def _read(self) -> tuple[Mark, Mark, int, int]:
        """Return the times of the previous call and of this one, and the steps and the bytes in between."""
        (start, steps, sent), self._last = self._last, (end := Mark(), self._replica.steps, self._workers.sent)
        return start, end, max(self._replica.steps - steps, 0), self._workers.sent - sent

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
