"""Collectives that stay in flight while training continues: a background thread runs them over gloo.

NCCL is not used for them, because DDP's collectives would queue behind those on the slow link, or deadlock with them.
On a GPU the thread launches its kernels on a side stream, and messages pass through pinned host memory.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from queue import SimpleQueue
from threading import Event, Thread, current_thread
from typing import Any

import torch
from torch import Tensor, inference_mode  # bound now: Lightning may wrap it, and clear autocast's cache on exit

from lightning_slowmo.communication.buckets import fetched
from lightning_slowmo.profiling import labelled

FirstPhase = Callable[[], Callable[[], Callable[[], Any]]]
"""Launches a reduce-scatter. Calling its result launches the all-gather, and calling that one's waits for the mean."""


class Job:
    """A function that a :class:`BackgroundThread` runs. The timeouts of its collectives end it.

    Attributes:
        volumes: the bytes sent and received in each of its collectives, until :class:`Workers` has counted them.
        error: the reason for which it has failed, if it has.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self.volumes: list[tuple[int, int]] = []
        self.error: BaseException | None = None
        self._function: Callable[[], None] | None = function
        self._inference_mode = torch.is_inference_mode_enabled()
        self._ended = Event()

    def run(self) -> None:
        """Call the function in the inference mode of the thread that has created the job, and keep its error."""
        function, self._function = self._function, None  # its tensors are freed when it returns
        try:
            if function and not self.error:
                with inference_mode(self._inference_mode):
                    function()
        except BaseException as error:  # if the thread ended, the next job would be awaited forever
            self.error = error

    def end(self) -> None:
        """Wake the threads that wait for the job."""
        self._ended.set()

    def wait(self) -> None:
        """Wait until the job has ended, and raise its error if it has failed."""
        self._ended.wait()
        if self.error:
            raise self.error


def start_thread_pool() -> None:
    """Let torch start its thread pool again after a fork. If two new threads do that at once, one finds no pool."""
    thread = Thread(target=torch.get_num_threads, name="slowmo-pool", daemon=True)
    thread.start()
    thread.join(60)


class BackgroundThread(Thread):
    """The thread of one lane, which runs jobs one after another until it is stopped.

    After a job has failed, the lane's groups are in an unknown state, so all later jobs fail with the same error.

    Args:
        groups: for each process group of the training thread, the one that this thread uses instead.

    Attributes:
        volumes: those of the job that is running.
        epilogue: what that job leaves to be run after it has ended, and before the next job starts.
    """

    def __init__(self, groups: Mapping[Any, Any]) -> None:
        super().__init__(name="slowmo-transfer", daemon=True)
        start_thread_pool()
        self.groups = groups
        self.volumes: list[tuple[int, int]] = []
        self.epilogue: Callable[[], None] | None = None
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()

    def submit(self, function: Callable[[], None]) -> Job:
        """Queue a function behind the earlier ones."""
        job = Job(function)
        self._jobs.put(job)
        return job

    def stop(self) -> None:
        """Let the thread end after the jobs that have been submitted."""
        self._jobs.put(None)

    def run(self) -> None:
        """Run the jobs."""
        error = None
        while job := self._jobs.get():
            self.volumes, job.error = job.volumes, error
            job.run()
            error = job.error
            job.end()
            if self.epilogue:
                job, self.epilogue = Job(self.epilogue), None
                job.run()
                error = error or job.error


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
        run_in_background: hands a function to a background thread, and returns a function that waits for it.

    Attributes:
        started: whether the transfer has been handed to its thread.
        seconds: time from the first launch until the last result has arrived; None until then.
        detaches_sends: whether the results arrive without waiting until the peers have received what is sent to them.
        sent: whether they have. Until then, the messages' memory must not change.
    """

    def __init__(self, run_in_background: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        self.started = self.detaches_sends = self.sent = False
        self.seconds: float | None = None
        self._run_in_background = run_in_background
        self._phases: list[FirstPhase] = []
        self._results: dict[int, Any] = {}
        self._sends: list[Callable[[], None]] = []  # the detached ones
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

    def detach(self, wait: Callable[[], None]) -> None:
        """Leave the wait for a send until the results are out. Only the transfer's thread calls this."""
        self._sends.append(wait)

    def start(self) -> None:
        """Collective: hand the transfer to its thread, unless it has been started."""
        if self.started:
            return
        self.started = True
        for gpu in self._gpus:
            side_stream(gpu).wait_stream(torch.cuda.current_stream(gpu))
        self._join = self._run_in_background(self._run)

    def _run(self) -> None:
        for gpu in self._gpus:  # a thread starts on GPU 0, where restoring its stream would open a CUDA context
            torch.cuda.set_device(gpu)
        self._wait_for_side_streams()  # queued training kernels are no part of the transfer's time
        start = time.perf_counter()
        with labelled("transfer"), ExitStack() as streams:
            for gpu in self._gpus:
                streams.enter_context(torch.cuda.stream(side_stream(gpu)))
            self._run_pipeline()
        self._wait_for_side_streams()
        self._phases.clear()
        self.seconds = time.perf_counter() - start
        if self._sends and isinstance(thread := current_thread(), BackgroundThread):
            thread.epilogue = self._wait_for_sends
        else:
            self.sent = True

    def _wait_for_sends(self) -> None:
        while self._sends:
            wait = self._sends.pop()
            wait()
        self.sent = True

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
