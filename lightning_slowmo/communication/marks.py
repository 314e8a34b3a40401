"""Points and spans of time, on the host or on a GPU's stream.

A GPU's times are events. They are read only once the GPU has reached them, so the host never waits for a measurement.
A forked loader's worker aborts if it garbage-collects an event, so whatever holds marks drops them when it closes.
"""

import os
import time
from collections import deque
from math import nan
from typing import NamedTuple

import torch


class Mark:
    """The present moment, or the one at which a GPU's stream has done the work that is queued on it now."""

    def __init__(self, stream: torch.cuda.Stream | None = None) -> None:
        self.wall = time.perf_counter()
        self.cpu = time.process_time()
        self.event: torch.cuda.Event | None = None
        if stream is not None:
            self.event = torch.cuda.Event(enable_timing=True)
            self.event.record(stream)

    @property
    def is_reached(self) -> bool:
        """Whether its time is known."""
        return self.event is None or self.event.query()


class Span(NamedTuple):
    """The time between two marks of one device. Its durations are NaN while a mark is missing or not reached."""

    start: Mark | None
    end: Mark | None

    @property
    def has_ended(self) -> bool:
        """Whether both times are known."""
        return all(mark is not None and mark.is_reached for mark in self)

    @property
    def seconds(self) -> float:
        """Its duration."""
        start, end = self
        if not (start and end and self.has_ended):
            return nan
        if start.event and end.event:
            return max(start.event.elapsed_time(end.event) / 1e3, 0.0)
        return max(end.wall - start.wall, 0.0)

    @property
    def idle(self) -> float:
        """Its duration as a wait. On a CPU, that excludes the time for which any thread has kept the cores busy.

        On a GPU, the kernels that were queued before the wait precede its start.
        """
        start, end = self
        if not (start and end) or start.event:
            return self.seconds
        return max(self.seconds - (end.cpu - start.cpu) / (os.process_cpu_count() or 1), 0.0)


class Tally:
    """Adds up waits, and keeps only those that a GPU has yet to finish."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._pending: deque[Span] = deque()

    def add(self, wait: Span) -> None:
        """Add a wait."""
        self._add_ended()
        self._pending.append(wait)

    @property
    def seconds(self) -> float:
        """The sum of the waits that have ended."""
        self._add_ended()
        return self._seconds

    def _add_ended(self) -> None:
        while self._pending and self._pending[0].has_ended:
            self._seconds += self._pending.popleft().idle
