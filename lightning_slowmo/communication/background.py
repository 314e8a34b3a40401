"""Runs the two-phase all-reduces of a sync on a background thread, as a pipeline that keeps the link busy."""

from __future__ import annotations

import time
from collections.abc import Callable

from torch import Tensor

from lightning_slowmo.communication.compressed_all_reduce import FirstPhase
from lightning_slowmo.communication.workers import Workers


class BackgroundTransfer:
    """The all-reduces of one sync.

    The thread launches reduce-scatter 0, reduce-scatter 1, all-gather 0, reduce-scatter 2, all-gather 1, and so on.
    While it encodes or reduces one bucket, another is in flight. The order does not depend on timing, so it is the same
    on all ranks, and the results are bit-identical to those of the training thread.

    Args:
        workers: the workers that train together.
    """

    def __init__(self, workers: Workers) -> None:
        self.workers = workers
        self.seconds: float | None = None
        self._phases: list[FirstPhase] = []
        self._results: dict[int, Tensor] = {}

    def add(self, first_phase: FirstPhase) -> Callable[[], Tensor]:
        """Add an all-reduce, and return a function that waits for its result. Call that once, after :meth:`start`."""
        index = len(self._phases)
        self._phases.append(first_phase)

        def result() -> Tensor:
            self._join()
            return self._results.pop(index)

        return result

    def start(self) -> None:
        """Collective: start the thread."""
        self._join = self.workers.run_in_background(self._run)

    def _run(self) -> None:
        started = time.perf_counter()
        scattering: list[Callable[[], Callable[[], Tensor]]] = []
        gathering: list[Callable[[], Tensor]] = []
        while self._phases or scattering:
            if self._phases:
                scattering.append(self._phases.pop(0)())
            if len(scattering) == 2 or not self._phases:
                gathering.append(scattering.pop(0)())
        for index in range(len(gathering)):
            self._results[index] = gathering.pop(0)()
        self.seconds = time.perf_counter() - started
