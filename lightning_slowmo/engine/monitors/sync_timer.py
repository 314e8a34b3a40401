"""Times the intervals between two control messages, which carry the durations to the other processes."""

import time
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.wait_clock import WAITS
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
    waited: float
    sent: int
    in_flight: float


class SyncTimer:
    """Measures one process from its first step on. Simulated workers have no time of their own.

    Attributes:
        split: the result.
    """

    def __init__(self, replica: Replica, workers: Workers) -> None:
        self._replica, self._workers = replica, workers
        self._last: Reading | None = None
        self._touched: dict[Tensor, Tensor | float] = {}  # in the first step; a GPU's is read only for the advice
        self.split = TimeSplit(self._setting, logs=workers.control is not None and workers.control.rank() == 0)
        self.split.places = [*enumerate(workers.hosts)]

    def after_step(self) -> None:
        """Start the clock, unless it runs."""
        if self._last is None and self._workers.hosts and self._workers.size > 1:
            self._touched = {table: _touched_rows(table) for table in embedding_tables(self._replica.module)}
            self._last = self._read()

    def end_interval(self) -> tuple[Interval, list[float]]:
        """Return the interval since the previous call, and the two numbers that the other processes need."""
        if self._last is None:
            return Interval(), [0.0, 0.0]
        start, self._last = self._last, self._read()
        steps, seconds, waited, sent, in_flight = (now - then for now, then in zip(self._last, start, strict=True))
        return Interval(max(int(steps), 0), seconds - waited, waited, int(sent)), [seconds - waited, in_flight]

    def finish(self) -> None:
        """Add the final average, which takes all processes equally long, stop the clock, and log the result."""
        if self._last is not None:
            own, numbers = self.end_interval()
            self.split.add(own, *np.tile(numbers, (self._workers.processes, 1)).T)
            self.split.explain()
        self._last = None

    def _read(self) -> Reading:
        return Reading(self._replica.steps, time.perf_counter(), WAITS.waited, self._workers.sent, WAITS.in_flight)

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
