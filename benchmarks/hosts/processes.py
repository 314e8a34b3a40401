"""Run a function on several gloo worker processes with a timeout, for benchmarks and tests.

``run(4, check, argument)`` calls ``check(rank, argument)`` in four fresh processes with ``torch.distributed``
initialised, and returns their results by rank. The processes are forked from a server that has already imported torch,
so they start in a fraction of a second. A timeout raises an error with every rank's stack. Time spent waiting for a CPU
does not count towards the timeout, so a busy machine is not mistaken for a deadlock.
"""

import faulthandler
import multiprocessing
import os
import pickle
import signal
import socket
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from glob import glob
from pathlib import Path
from secrets import randbelow
from typing import Any

LIMIT = 100.0
"""Default timeout of one call, in seconds."""

_context = multiprocessing.get_context("forkserver")


def preload(*modules: str) -> None:
    """Make the fork server import modules instead of ``benchmarks.hosts.preload``, if no worker has started."""
    _context.set_forkserver_preload([*modules])


preload("benchmarks.hosts.preload")


class WorkerFailed(AssertionError):
    """A worker raised an exception, died or timed out; the message has the error of each failed rank."""


def waited(thread: str | Path = "/proc/thread-self") -> float:
    """Return the seconds that a thread has spent waiting for a CPU; 0 if the system does not report it."""
    try:
        return int(Path(thread, "schedstat").read_text().split()[1]) / 1e9
    except OSError:  # not Linux, or the thread has ended
        return 0.0


class Patience:
    """A timeout that excludes the time that processes spend waiting for a CPU.

    Args:
        seconds: length of the timeout.
        processes: process ids; their threads and children are included.
    """

    def __init__(self, seconds: float, processes: Sequence[int]) -> None:
        self.processes = processes
        self._waited: dict[str, float] = {}  # by thread, including finished threads
        self._end = 0.0
        self._end = seconds - self.left()

    def wait(self, ready: Callable[[float], Any]) -> bool:
        """Poll ``ready(seconds)``, which blocks for at most that long, until it is true; return False on timeout."""
        while not ready(max(0.0, min(1.0, left := self.left()))):
            if left <= 0:
                return False
        return True

    def left(self) -> float:
        """Return the remaining seconds."""
        processes = [*self.processes]
        for process in processes:
            for thread in glob(f"/proc/{process}/task/*"):  # none if the process has just ended; Path.glob may raise
                self._waited[thread] = max(waited(thread), self._waited.get(thread, 0.0))
                with suppress(OSError):
                    processes += map(int, Path(thread, "children").read_text().split())
        return self._end + sum(self._waited.values()) - time.monotonic()


def busy() -> float:
    """Return a multiplier for timeouts, which exceeds 1 if the load is above two processes per CPU."""
    return max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1) / 2)


def free_port() -> int:
    """Return a free loopback TCP port below Linux's ephemeral range, a different one on each call."""
    while True:
        port = 20000 + randbelow(12000)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in _given:
                _given.add(port)
                return port


_given: set[int] = set()


def run(
    size: int, function: Callable, *arguments: Any, limit: float = LIMIT, expect_failure: bool = False
) -> list[Any]:
    """Call ``function(rank, *arguments)`` on ``size`` gloo workers.

    Args:
        size: number of processes.
        function: a module-level function.
        arguments: picklable arguments for the function.
        limit: timeout in seconds.
        expect_failure: whether to return the text of exceptions instead of raising.

    Returns:
        The results by rank; with ``expect_failure``, ``"Type: message"`` for ranks that raised.
    """
    return _run(size, _with_gloo, function, arguments, {}, limit, expect_failure)


def run_trainers(
    size: int,
    function: Callable,
    *arguments: Any,
    environment: Mapping[str, str] | None = None,
    limit: float = LIMIT,
    expect_failure: bool = False,
    meanwhile: Callable[[list], None] | None = None,
) -> list[Any]:
    """Call ``function(rank, *arguments)`` on ``size`` processes as torchrun would start them, for Trainers.

    Use ``Trainer(accelerator="cpu", devices=size)``: Lightning finds ranks and rendezvous in the environment.
    ``meanwhile(processes)`` is called while they run; it may kill some.
    """
    variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(size)}
    variables |= {"LOCAL_WORLD_SIZE": str(size), "GROUP_RANK": "0", "TORCHELASTIC_RUN_ID": "test"}
    variables |= dict(environment or {})
    return _run(size, _plain, function, arguments, variables, limit, expect_failure, meanwhile)


def _run(
    size: int,
    call: Callable,
    function: Callable,
    arguments: tuple,
    environment: Mapping[str, str],
    limit: float,
    expect_failure: bool,
    meanwhile: Callable[[list], None] | None = None,
) -> list[Any]:
    def variables(rank: int) -> dict[str, str]:
        ranks = {"RANK": str(rank), "LOCAL_RANK": str(rank)} if environment else {}
        return {**os.environ, **environment, **ranks}

    with tempfile.TemporaryDirectory() as folder:
        pipes = [_context.Pipe(duplex=False) for _ in range(size)]
        processes = [
            _context.Process(
                target=_worker,
                args=(call, function, rank, size, arguments, variables(rank), folder, limit, pipes[rank][1]),
                daemon=True,
            )
            for rank in range(size)
        ]
        try:
            for process in processes:
                process.start()
            for _, sender in pipes:
                sender.close()
            if meanwhile is not None:
                meanwhile(processes)
            outcomes = _collect(processes, [receiver for receiver, _ in pipes], limit, folder)
        finally:
            _kill(processes)
    if not expect_failure and any(failed for failed, _ in outcomes):
        raise WorkerFailed(_report({rank: text for rank, (failed, text) in enumerate(outcomes) if failed}))
    return [value for _, value in outcomes]


def _report(errors: Mapping[int, str]) -> str:
    """Return one line for each failed rank, and then the tracebacks, so that a truncated log still has the cause."""
    summary = [f"rank {rank}: {text.splitlines()[0]}" for rank, text in errors.items()]
    return "\n".join([*summary, *(f"--- rank {rank}\n{text}" for rank, text in errors.items())])


def _kill(processes: list) -> None:
    """End the workers that are still running. Python's own SIGTERM at exit does not, because a Trainer catches it."""
    running = [process for process in processes if process.is_alive()]
    for process in running:
        process.kill()
    for process in running:
        process.join(10)


def _collect(processes: list, receivers: list, limit: float, folder: str) -> list[tuple[bool, Any]]:
    patience = Patience(limit, [process.pid for process in processes])
    outcomes: list[tuple[bool, Any]] = []
    late = False
    for rank, (process, receiver) in enumerate(zip(processes, receivers, strict=True)):
        if patience.wait(receiver.poll):
            try:
                outcomes.append(pickle.loads(receiver.recv_bytes()))
            except EOFError:
                process.join(5)
                outcomes.append((True, f"died with exit code {process.exitcode}{_stacks_of_crash(folder, rank)}"))
        else:
            late = True
            outcomes.append((True, "no result"))
        ending = Patience(0.1 if late else 10, [process.pid])
        late |= not ending.wait(lambda seconds, process=process: process.join(seconds) or not process.is_alive())
    if late:
        for process in processes:
            if process.is_alive():
                os.kill(process.pid, signal.SIGUSR2)  # faulthandler writes the stacks
        time.sleep(0.5)
        stacks = [f"--- rank {i}: {outcomes[i]}\n{Path(folder, str(i)).read_text()}" for i in range(len(processes))]
        raise WorkerFailed(f"Still alive after {limit} s:\n" + "\n".join(stacks))
    return outcomes


def _stacks_of_crash(folder: str, rank: int) -> str:
    """Return a new line and the stacks that a segmentation fault or an abort has left; "" if there are none."""
    file = Path(folder, str(rank))
    stacks = file.read_text() if file.exists() else ""
    return stacks and f"\n{stacks}"


def _worker(
    call: Callable,
    function: Callable,
    rank: int,
    size: int,
    arguments: tuple,
    environment: dict[str, str],
    folder: str,
    limit: float,
    sender: Any,
) -> None:
    with open(Path(folder, str(rank)), "w") as stacks:
        faulthandler.register(signal.SIGUSR2, stacks, all_threads=True)
        faulthandler.enable(stacks)
        signal.alarm(30 * int(limit))  # the last resort, should the parent die
        os.environ.clear()  # the fork server has kept the variables of its first caller, such as Lightning's seed
        os.environ.update(environment)
        import torch

        torch.set_num_threads(1)
        try:
            outcome = (False, call(function, rank, size, arguments, folder))
        except BaseException as error:
            outcome = (True, f"{type(error).__name__}: {error}\n{traceback.format_exc()}")
        sender.send_bytes(pickle.dumps(outcome))  # by value: shared-memory tensors would not outlive this process
        sender.close()


def _with_gloo(function: Callable, rank: int, size: int, arguments: tuple, folder: str) -> Any:
    import torch.distributed as dist

    store = dist.FileStore(f"{folder}/store", size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=timedelta(seconds=20 * busy()))
    try:
        dist.barrier()  # a function that ends at once must not close connections that others are still opening
        return function(rank, *arguments)
    finally:
        dist.destroy_process_group()


def _plain(function: Callable, rank: int, size: int, arguments: tuple, folder: str) -> Any:
    import torch.distributed as dist

    try:
        return function(rank, *arguments)
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()
