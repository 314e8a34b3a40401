"""Collectives that stay in flight while training continues: a background thread runs them over gloo.

NCCL is not used for them, because DDP's collectives would queue behind those on the slow link, or deadlock with them.
On a GPU the thread launches its kernels on a side stream, and messages pass through pinned host memory.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from threading import Thread, current_thread
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import fetched

FirstPhase = Callable[[], Callable[[], Callable[[], Any]]]
"""Launches a reduce-scatter. Calling its result launches the all-gather, and calling that one's waits for the mean."""


class BackgroundThread(Thread):
    """A thread with its own process groups. The timeouts of its collectives end it.

    Args:
        function: the code to run.
        groups: for each process group of the training thread, the one that this thread uses instead.
        after: the thread that has used these groups before, for which this one waits.

    Attributes:
        volumes: the bytes sent and received in each of its collectives, until :class:`Workers` has counted them.
    """

    def __init__(self, function: Callable[[], None], groups: Mapping[Any, Any], after: BackgroundThread | None) -> None:
        super().__init__(name="slowmo-transfer", daemon=True)
        self.groups = groups
        self.volumes: list[tuple[int, int]] = []
        self._functions = [after.wait, function] if after else [function]
        self._inference_mode = torch.is_inference_mode_enabled()
        self._error: Exception | None = None

    def run(self) -> None:
        """Run the function, and keep its error for :meth:`wait`."""
        try:
            with torch.inference_mode(self._inference_mode):
                while self._functions:
                    function = self._functions.pop(0)
                    function()
        except Exception as error:
            self._error = error

    def wait(self) -> None:
        """Join the thread, and raise its error if it has failed."""
        self.join()
        if self._error:
            raise self._error


def on_background_thread() -> bool:
    """Return whether the caller runs on a :class:`BackgroundThread`."""
    return isinstance(current_thread(), BackgroundThread)


@cache
def side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return one stream per device: the caching allocator keeps a memory pool for each stream."""
    return torch.cuda.Stream(device)


class Transfer:
    """The collectives of one sync, as a pipeline that keeps the link busy.

    The thread launches reduce-scatter 0, reduce-scatter 1, all-gather 0, reduce-scatter 2, all-gather 1, and so on.
    While it encodes or reduces one bucket, another is in flight. The order does not depend on timing, so it is the same
    on all ranks, and the results are bit-identical to those of the training thread.

    A GPU's allocator reuses a freed tensor's memory at once on the stream that allocated it. That is safe here: inputs
    and results are tensors of the training stream, which the thread keeps until the side stream has finished with them.

    Args:
        run_in_background: starts a thread, and returns a function that joins it.

    Attributes:
        started: whether the thread has been started.
        seconds: time from the first launch until the last result was decoded; None until then.
    """

    def __init__(self, run_in_background: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        self.started = False
        self.seconds: float | None = None
        self._run_in_background = run_in_background
        self._phases: list[FirstPhase] = []
        self._results: dict[int, Any] = {}
        self._gpus: set[torch.device] = set()

    def add(self, first_phase: FirstPhase, device: torch.device) -> Callable[[], Any]:
        """Add a collective of tensors on a device, and return a function that waits for its result."""
        index = len(self._phases)
        self._phases.append(first_phase)
        if device.type == "cuda":
            self._gpus.add(device)

        def result() -> Any:
            self.start()
            self._join()
            return self._results.pop(index)

        return cache(result)

    def start(self) -> None:
        """Collective: start the thread, unless it has been started."""
        if self.started:
            return
        self.started = True
        for gpu in self._gpus:
            side_stream(gpu).wait_stream(torch.cuda.current_stream(gpu))
        self._join = self._run_in_background(self._run)

    def _run(self) -> None:
        for gpu in self._gpus:  # a new thread starts on GPU 0, where restoring its stream would open a CUDA context
            torch.cuda.set_device(gpu)
        self._wait_for_side_streams()  # queued training kernels are no part of the transfer's time
        start = time.perf_counter()
        with ExitStack() as streams:
            for gpu in self._gpus:
                streams.enter_context(torch.cuda.stream(side_stream(gpu)))
            self._run_pipeline()
        self._wait_for_side_streams()
        self._phases.clear()
        self.seconds = time.perf_counter() - start

    def _run_pipeline(self) -> None:
        scattering: deque[Callable[[], Callable[[], Any]]] = deque()
        gathering: deque[Callable[[], Any]] = deque()
        for launch_reduce_scatter in self._phases:
            scattering.append(launch_reduce_scatter())
            if len(scattering) == 2:
                launch_all_gather = scattering.popleft()
                gathering.append(launch_all_gather())
        gathering.extend(launch_all_gather() for launch_all_gather in scattering)
        for index in range(len(gathering)):
            wait = gathering.popleft()
            self._results[index] = wait()

    def _wait_for_side_streams(self) -> None:
        for gpu in self._gpus:
            side_stream(gpu).synchronize()


def single_phase(launch: Callable[[], Callable[[], Any]]) -> FirstPhase:
    """Return an ordinary collective as one whose second phase launches nothing."""

    def first_phase() -> Callable[[], Callable[[], Any]]:
        wait = launch()
        return lambda: wait

    return first_phase


def through_host(
    launch: Callable[[Sequence[Tensor]], Callable[[], None]], tensors: Sequence[Tensor]
) -> Callable[[], None]:
    """Launch a collective of GPU tensors on copies in pinned host memory, and return a function that waits for it.

    Args:
        launch: launches the collective on the copies, and returns a function that waits for it.
        tensors: the outputs, followed by the message, which may be one of them.
    """
    *outputs, message = tensors
    wait_for_copy = fetched(message)
    sent = wait_for_copy()
    received = [sent if x is message else torch.empty_like(x, device="cpu", pin_memory=True) for x in outputs]
    wait_for_collective = launch([*received, sent])

    def wait() -> None:
        wait_for_collective()
        for output, on_host in zip(outputs, received, strict=True):
            output.copy_(on_host, non_blocking=True)

    return wait
