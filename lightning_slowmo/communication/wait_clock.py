"""Adds up for how long a thread has waited for other ranks, and for how long tensors have been in flight."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock, local
from typing import NamedTuple


class Moment(NamedTuple):
    """The seconds of the wall clock, and of the CPU in all threads of this process."""

    wall: float
    cpu: float

    @classmethod
    def now(cls) -> Moment:
        """Read the clocks."""
        return cls(time.perf_counter(), time.process_time())

    def idle_since(self, start: Moment) -> float:
        """Return the seconds of a wait, without those in which other threads have kept the cores busy."""
        return max(self.wall - start.wall - (self.cpu - start.cpu) / (os.process_cpu_count() or 1), 0.0)


class WaitClock:
    """The waits of this process."""

    def __init__(self) -> None:
        self._of_thread, self._lock = local(), RLock()  # a signal handler may wait, too
        self._transfers, self._changed_at, self._in_flight = 0, 0.0, 0.0

    @property
    def waited(self) -> float:
        """The seconds for which the calling thread has waited."""
        return vars(self._of_thread).get("waited", 0.0)

    @property
    def in_flight(self) -> float:
        """The seconds in which any thread has waited for tensors."""
        return self._count_transfers(0)

    @contextmanager
    def waiting(self, for_tensors: bool) -> Iterator[None]:
        """Count this context as a wait of the calling thread."""
        start, before = Moment.now(), self.waited
        self._count_transfers(for_tensors)
        try:
            yield
        finally:
            self._count_transfers(-for_tensors)
            self._of_thread.waited = before + Moment.now().idle_since(start)

    def _count_transfers(self, change: int) -> float:
        with self._lock:
            now = time.perf_counter()
            self._in_flight += (now - self._changed_at) * (self._transfers > 0)
            self._transfers, self._changed_at = self._transfers + change, now
            return self._in_flight


WAITS = WaitClock()
os.register_at_fork(after_in_child=WAITS.__init__)  # type: ignore[misc]  # another thread may hold the lock
