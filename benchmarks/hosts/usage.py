"""Records the time and the bytes that a worker's training steps take."""

import time
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import Any, NamedTuple

import lightning as L

from benchmarks.hosts.network import interface_bytes
from benchmarks.hosts.processes import waited

LEAST_WARMUP = 4
"""Minimum number of unmeasured warm-up steps; it is rounded up to whole periods."""


class Mark(NamedTuple):
    """A worker's resource usage, cumulative or per step.

    Attributes:
        seconds: wall-clock training time.
        sent: bytes sent by the network interface.
        computed: CPU seconds of the training thread.
        waited: seconds that the training thread waited for a core.
    """

    seconds: float
    sent: float
    computed: float = 0.0
    waited: float = 0.0

    @staticmethod
    def now() -> Mark:
        """Return this process's current counters."""
        return Mark(time.perf_counter(), interface_bytes()[0], time.thread_time(), waited())

    def since(self, start: Mark) -> Mark:
        """Return the usage since an earlier mark."""
        return Mark(*(now - before for now, before in zip(self, start, strict=True)))


class Recorder(L.Callback):
    """Records a worker's usage, without that of validations.

    Attributes:
        marks: the cumulative usage at the end of each training batch.
    """

    def __init__(self) -> None:
        self.marks: list[Mark] = []
        self._start: Mark | None = None  # when training would have begun without validations

    def on_train_batch_start(self, *_: Any) -> None:
        if self._start is None:
            self._start = Mark.now().since(self.marks[-1] if self.marks else Mark(0, 0))

    def on_train_batch_end(self, *_: Any) -> None:
        self.marks.append(Mark.now().since(self._start))

    def on_validation_end(self, *_: Any) -> None:
        self._start = None


def warmup_of(period: int) -> int:
    """Return whole periods of at least :data:`LEAST_WARMUP` steps."""
    return -(-LEAST_WARMUP // period) * period


def per_step(marks: Sequence[Sequence[Mark]], period: int, meet: bool = True) -> Mark:
    """Return the usage per step: the median over periods of the mean over workers; for bytes, the overall mean.

    Args:
        marks: each worker's :attr:`Recorder.marks`. The warm-up is left out.
        period: the steps after which the communication repeats.
        meet: whether the workers synchronize. The longest wait for a core then counts, because it delays all of them.
    """
    ends = [own[warmup_of(period) - 1 :: period] for own in marks]
    each = [[later.since(earlier) for earlier, later in pairwise(own)] for own in ends]
    periods = []
    for workers in zip(*each, strict=True):
        seconds, sent, computed, waits = zip(*workers, strict=True)
        parts = fmean(seconds), fmean(sent), fmean(computed), (max if meet else fmean)(waits)
        periods.append([part / period for part in parts])
    columns = list(zip(*periods, strict=True))
    return Mark(*map(median, columns))._replace(sent=fmean(columns[1]))
