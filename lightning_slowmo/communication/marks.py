"""Points and spans of time, on the host or on a GPU's stream.

A GPU's times are events. They are read only once the GPU has reached them, so the host never waits for a measurement.
A forked loader's worker aborts if it garbage-collects an event, so whatever holds marks drops them when it closes.
"""

import os
import time
from dataclasses import dataclass
from math import nan
from typing import Literal

import torch

type Kind = Literal["own", "tensors", "elsewhere"]
"""What a wait is for: this package's messages or tensors, or another collective."""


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

    def since(self, other: Mark) -> float:
        """Return the seconds by which it follows another mark: 0 if it does not, and NaN until both are reached."""
        if self.event and other.event:
            return max(other.event.elapsed_time(self.event) / 1e3, 0.0) if self.is_reached and other.is_reached else nan
        return max(self.wall - other.wall, 0.0)


@dataclass
class Wait:
    """A time in which a thread or a stream waits for other ranks. It has no end while it lasts."""

    start: Mark
    end: Mark | None = None
    kind: Kind = "own"

    @property
    def seconds(self) -> float:
        """Its duration; NaN until that is known."""
        return self.end.since(self.start) if self.end else nan

    @property
    def idle(self) -> float:
        """Its duration, on a CPU without the time for which any thread has kept the cores busy."""
        if self.end is None or self.end.event:
            return self.seconds
        cores = os.process_cpu_count() or 1
        return max(self.seconds - (self.end.cpu - self.start.cpu) / cores, 0.0)


class Waits(list[Wait]):
    """Waits of one device that have yet to be counted. They may overlap, and any thread may append one."""

    _counted_until: Mark | None = None

    def take(self, until: Mark) -> list[Wait]:
        """Remove the ended waits that have begun before a mark, and return the parts that no earlier one covers."""
        waits, parts = self.copy(), []
        del self[: len(waits)]
        for wait in sorted(waits, key=lambda each: each.start.wall):
            if wait.start.wall > until.wall or not (wait.end and wait.end.is_reached):
                self.append(wait)
                continue
            if self._counted_until and self._counted_until.since(wait.start):
                wait = Wait(self._counted_until, wait.end, wait.kind)
            if wait.seconds > 0:
                parts.append(wait)
                self._counted_until = wait.end
        return parts
