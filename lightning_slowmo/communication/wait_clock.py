"""The one count of this process's waits for other ranks: in this package, and in the other collectives of a step.

A collective that C++ or a compiled graph launches cannot be timed. It still shows in the default process group's
sequence number, so that a measurement knows when it is incomplete.
"""

import os
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from threading import RLock, get_ident, local
from typing import Any

import torch
import torch.distributed as dist

from lightning_slowmo.communication.marks import Mark, Span, Tally


@dataclass
class Waits:
    """What a training thread has waited for.

    Attributes:
        own: the waits in this package.
        other: the waits in the collectives of the user, of Lightning and of DDP.
        transfers: on a GPU, the part of ``own`` that was for tensors, which :attr:`WaitClock.in_flight` lacks.
        buffers: the bytes that DDP has broadcast in its forward passes.
    """

    own: Tally = field(default_factory=Tally)
    other: Tally = field(default_factory=Tally)
    transfers: Tally = field(default_factory=Tally)
    buffers: int = 0


class WaitRecorder:
    """Gets the waits of the thread that has created it, from :meth:`activate` until another recorder is activated.

    Args:
        device: the device that trains.
        ranks: a global rank of each worker. A collective that lacks one of them does not count as a wait.

    Attributes:
        stream: the stream that trains; None on a CPU.
    """

    def __init__(self, device: torch.device, ranks: Collection[int]) -> None:
        self.waits = Waits()
        self.stream: torch.cuda.Stream | None = None
        self._device = device
        self._ranks = frozenset(ranks)
        self._thread = get_ident()

    def activate(self) -> None:
        """Take the waits from now on."""
        WAITS.recorder = self
        if self._device.type == "cuda":
            self.stream = torch.cuda.current_stream(self._device)

    def close(self) -> None:
        """Take no further waits, and drop the marks."""
        if WAITS.recorder is self:
            WAITS.recorder = None
        self.waits = Waits()

    @property
    def is_recording(self) -> bool:
        """Whether a wait of the calling thread counts now. A CUDA graph must not capture a mark."""
        return get_ident() == self._thread and (self.stream is None or not torch.cuda.is_current_stream_capturing())

    def spans_workers(self, group: Any) -> bool:
        """Return whether a process group has a rank of each worker."""
        return self._ranks <= dist.distributed_c10d._world.pg_group_ranks.get(group, {}).keys()


class _OfThread(local):
    is_waiting = False
    blocked = 0.0


class WaitClock:
    """The waits of this process.

    Attributes:
        recorder: the active recorder.
        pauses: the number of validations and checkpoints that :meth:`note_pause` has announced.
    """

    def __init__(self) -> None:
        self.recorder: WaitRecorder | None = None
        self.pauses = 0
        self._of_thread = _OfThread()
        self._lock = RLock()  # a signal handler may wait, too
        self._transfers = 0
        self._changed_at = self._in_flight = 0.0
        self._expected = 0

    @property
    def blocked(self) -> float:
        """The seconds for which waits in this package have blocked the calling thread, even while a GPU was busy."""
        return self._of_thread.blocked

    @property
    def in_flight(self) -> float:
        """The seconds in which any thread has waited for tensors, except one that also waits for a GPU's kernels."""
        return self._count_transfers(0)

    @property
    def untimed(self) -> int:
        """A number that grows with each collective of the default group whose wait may be missing."""
        return _collectives() - self._expected

    def note_pause(self) -> None:
        """Note that a validation or a checkpoint interrupts the training."""
        self.pauses += 1

    def expect_collective(self) -> None:
        """Note that the default group will run a collective whose wait is a part of one that is timed."""
        self._expected += 1

    @contextmanager
    def expecting_collectives(self) -> Iterator[None]:
        """Note that the waits for the collectives that are launched in this context are timed."""
        untimed = self.untimed
        try:
            yield
        finally:
            self._expected = _collectives() - untimed

    @contextmanager
    def waiting(self, for_tensors: bool) -> Iterator[None]:
        """Count this context as a wait in this package."""
        start, blocked = time.perf_counter(), self.blocked
        recorder = self._recording()
        tallies = [recorder.waits.own] if recorder else []
        transfers = int(for_tensors)
        if for_tensors and recorder and recorder.stream:
            tallies.append(recorder.waits.transfers)
            transfers = 0
        self._count_transfers(transfers)
        try:
            with self._adding_to(tallies, recorder.stream) if recorder else nullcontext():
                yield
        finally:
            self._count_transfers(-transfers)
            self._of_thread.blocked = blocked + time.perf_counter() - start

    def waiting_elsewhere(self) -> AbstractContextManager[None]:
        """Return a context that counts as a wait in another collective of the step."""
        recorder = self._recording()
        return self._adding_to([recorder.waits.other], recorder.stream) if recorder else nullcontext()

    def _recording(self) -> WaitRecorder | None:
        """Return the recorder of a wait that begins now, unless it is within another."""
        recorder = self.recorder
        return recorder if recorder and not self._of_thread.is_waiting and recorder.is_recording else None

    @contextmanager
    def _adding_to(self, tallies: Iterable[Tally], stream: torch.cuda.Stream | None) -> Iterator[None]:
        start = Mark(stream)
        self._of_thread.is_waiting = True
        try:
            yield
        finally:
            self._of_thread.is_waiting = False
        wait = Span(start, Mark(stream))
        for tally in tallies:
            tally.add(wait)

    def _count_transfers(self, change: int) -> float:
        with self._lock:
            now = time.perf_counter()
            if self._transfers:
                self._in_flight += now - self._changed_at
            self._transfers += change
            self._changed_at = now
            return self._in_flight


def _collectives() -> int:
    """Return the number of operations of the default process group so far; 0 if there is none, or it does not count."""
    try:
        return dist.group.WORLD._get_sequence_number_for_group()  # type: ignore[union-attr]
    except AttributeError, RuntimeError:
        return 0


WAITS = WaitClock()
os.register_at_fork(after_in_child=WAITS.__init__)  # type: ignore[misc]  # another thread may hold the lock
