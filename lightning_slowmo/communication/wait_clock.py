"""The clock that splits a process's steps into computing and waiting, under local steps and under ``quantized``.

There is one rule for a wait that it cannot time: the wait counts as computing, and the clock notes its name.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import add
from threading import get_ident, local
from typing import ClassVar
from weakref import WeakSet

import numpy as np
import torch

from lightning_slowmo.communication.marks import Mark, Wait, Waits

TIMES = np.dtype({"names": ["computing", "in_flight", "paused"], "formats": ["f4"] * 3, "itemsize": 16})
"""What a process sends of an interval. A control message carries these bytes as two float64 numbers."""


@dataclass
class Interval:
    """A part of one process's run. Durations are in seconds.

    Attributes:
        steps: its optimizer steps, or a hook's passes.
        computing: the time that is neither a wait nor a pause.
        waiting: the time of all waits.
        sent: the bytes that the process's worker has sent.
        in_flight: the time for which these were in flight.
        elsewhere: the part of ``waiting`` that was spent outside this package, which another setting would not save.
        paused: the time of validations and checkpoints.
        buffers: the bytes of DDP's broadcasts of its buffers.
        untimed: by name, the waits that cannot be timed; once it is measured, at most one per step.
    """

    steps: int = 0
    computing: float = 0.0
    waiting: float = 0.0
    sent: int = 0
    in_flight: float = 0.0
    elsewhere: float = 0.0
    paused: float = 0.0
    buffers: int = 0
    untimed: Counter[str] = field(default_factory=Counter)

    def __add__(self, other: Interval) -> Interval:
        """Return the sum of two intervals."""
        return Interval(*map(add, vars(self).values(), vars(other).values(), strict=True))

    @property
    def times(self) -> np.ndarray:
        """An array of one record of :data:`TIMES`."""
        times = np.zeros(1, TIMES)
        times[0] = self.computing, self.in_flight, self.paused
        return times


class WaitClock:
    """Records the waits of the thread that has created it, from :meth:`begin` until another model's clock begins.

    Attributes:
        active: the clock that has begun last.
        is_paused: whether a validation or a checkpoint has interrupted the training since then.
        gpu: the device that trains, unless that is the CPU.
        current: the interval that gets the counts of bytes and of untimed waits.
        waits: the training's waits, on its device.
        transfers: the times in which a thread has waited for tensors, unless it also waited for a GPU's kernels.
    """

    active: ClassVar[WaitClock | None] = None

    def __init__(self, device: torch.device) -> None:
        self.is_paused = True
        self.current = Interval()
        self.waits, self.transfers = Waits(), Waits()
        self.gpu = device if device.type == "cuda" else None
        self._thread = get_ident()
        _clocks.add(self)

    def begin(self) -> None:
        """Record the waits from now on."""
        if WaitClock.active not in (self, None):
            self.current.untimed["another model's syncs"] += 1
        WaitClock.active, self.is_paused = self, False

    def close(self) -> None:
        """Record no further waits, and drop the marks."""
        if WaitClock.active is self:
            WaitClock.active = None
        self.waits, self.transfers = Waits(), Waits()

    def mark(self) -> Mark:
        """Return the time at which the device gets to this point of the calling thread."""
        return Mark(torch.cuda.current_stream(self.gpu) if self.gpu else None)

    def is_recording(self) -> bool:
        """Return whether the calling thread's waits count. Autograd has threads for GPUs, and a graph takes no mark."""
        trains = get_ident() == self._thread or torch._C._current_graph_task_id() >= 0
        return trains and not self.is_paused and not (self.gpu and torch.cuda.is_current_stream_capturing())

    def end_interval(self) -> Interval:
        """Return the current interval, which :meth:`measure` completes, and start the next."""
        interval, self.current = self.current, Interval()
        return interval

    def measure(self, interval: Interval, start: Mark, end: Mark) -> None:
        """Give an interval the times between two marks. A wait that has not ended counts in a later interval."""
        interval.in_flight = sum(transfer.seconds for transfer in self.transfers.take(end))
        for wait in self.waits.take(end):
            idle = wait.idle
            interval.waiting += idle
            if wait.kind == "tensors" and self.gpu:
                interval.in_flight += idle
            elif wait.kind == "elsewhere":
                interval.elsewhere += idle
        interval.computing = end.since(start) - interval.waiting
        interval.untimed &= Counter(dict.fromkeys(interval.untimed, max(interval.steps, 1)))


_clocks: WeakSet[WaitClock] = WeakSet()
_of_thread = local()


def note_pause() -> None:
    """Note that a validation or a checkpoint interrupts the training of all models."""
    for clock in _clocks:
        clock.is_paused = True


def blocked_seconds() -> float:
    """Return for how long waits in this package have blocked the calling thread, even while a GPU was busy."""
    return getattr(_of_thread, "blocked", 0.0)


@contextmanager
def waiting(for_tensors: bool) -> Iterator[None]:
    """Count this context as a wait in this package."""
    blocked = blocked_seconds()
    clock = WaitClock.active if WaitClock.active and not WaitClock.active.is_paused else None
    on_host = wait = Wait(Mark(), kind="tensors" if for_tensors else "own")
    of_training = clock if clock and clock.is_recording() else None
    if of_training and of_training.gpu:
        wait = Wait(of_training.mark(), kind=wait.kind)
    try:
        yield
    finally:
        on_host.end = Mark()
        _of_thread.blocked = blocked + on_host.seconds
    if of_training:
        wait.end = wait.end or of_training.mark()
        of_training.waits.append(wait)
    if clock and for_tensors and wait is on_host:
        clock.transfers.append(wait)
