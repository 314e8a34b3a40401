"""Runs the two-phase all-reduces of a sync on a second CUDA stream, so that their kernels overlap with training."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TypeVar

import torch
from torch import Tensor

from lightning_slowmo.communication.compressed_all_reduce import FirstPhase
from lightning_slowmo.communication.workers import Workers

T = TypeVar("T")


@cache
def side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return one stream per device: the caching allocator keeps a memory pool for each stream."""
    return torch.cuda.Stream(device)


class SideStreamTransfer:
    """The all-reduces of one sync on a GPU. The training thread launches them, in the same order on all ranks.

    The allocator reuses a freed tensor's memory at once on the stream that allocated it. That is safe in both
    directions: the inputs are kept until the training stream has waited for the side stream, and the side stream waits
    for the training stream before each phase.

    Args:
        workers: the workers that train together.
        device: the GPU of the parameters.
    """

    seconds: float | None = None  # timing the stream would make the host wait for it

    def __init__(self, workers: Workers, device: torch.device) -> None:
        self.workers, self.device, self.stream = workers, device, side_stream(device)
        self._inputs: list[FirstPhase] = []

    def add(self, first_phase: FirstPhase) -> Callable[[], Tensor]:
        """Launch a reduce-scatter and defer its all-gather; return a function that waits for the result."""
        self._inputs.append(first_phase)
        all_gather = self.workers.defer(partial(self._run, self._run(first_phase)))

        def result() -> Tensor:
            mean = self._run(all_gather())
            torch.cuda.current_stream(self.device).wait_stream(self.stream)  # the host does not wait
            self._inputs.remove(first_phase)
            return mean

        return result

    def start(self) -> None:
        """Do nothing: :meth:`add` has launched the reduce-scatters."""

    def _run(self, phase: Callable[[], T]) -> T:
        self.stream.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(self.stream):
            return phase()
