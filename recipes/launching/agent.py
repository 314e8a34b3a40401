"""Runs a function in worker processes on this node, under torch's elastic agent."""

import multiprocessing
import tempfile
import time
from collections.abc import Callable
from typing import Any

from torch.distributed.elastic.agent.server import RunResult, WorkerGroup, WorkerSpec, WorkerState
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

# The workers of a requeued job exit with code 0 too. SLURM has this long to terminate the agent.
_GRACE_SECONDS = 5.0


class _WorkerError(Exception):
    """Says which worker ended without a result, and why."""


class _Agent(LocalElasticAgent):
    """Ends the run when a worker has exited with code 0 and no result, for which torch would wait without a limit."""

    _deadline: float | None = None

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        # A worker that has sent its result stays alive until all have.
        alive = {process.pid for process in multiprocessing.active_children()}
        exited = [worker.global_rank for worker in worker_group.workers if worker.id not in alive]
        result: RunResult = super()._monitor_workers(worker_group)
        if result.state != WorkerState.HEALTHY or not exited:
            return result
        if self._deadline is None:
            self._deadline = time.monotonic() + _GRACE_SECONDS
        if time.monotonic() < self._deadline:
            return result
        raise _WorkerError(
            f"Worker {exited[0]} of {len(worker_group.workers)} exited with code 0 before the run had finished. "
            "Look for a call of os._exit(), or of exit() in native code."
        )


def _run_in_workers(function: Callable[..., Any], arguments: tuple[Any, ...], processes: int) -> Any:
    """Call ``function(*arguments)`` in processes with torchrun's environment, and return the result of rank 0.

    Raises:
        _WorkerError: with the error of the first worker that failed. The others have been terminated.
        torch.distributed.elastic.multiprocessing.SignalException: on SIGTERM or SIGINT.
    """
    rendezvous = get_rendezvous_handler(
        RendezvousParameters("c10d", "127.0.0.1:0", run_id="run", min_nodes=1, max_nodes=1, local_addr="127.0.0.1")
    )
    spec = WorkerSpec(
        role="default",
        local_world_size=processes,
        rdzv_handler=rendezvous,
        entrypoint=function,
        args=arguments,
        max_restarts=0,
        monitor_interval=0.5,
        local_addr="127.0.0.1",
    )
    with tempfile.TemporaryDirectory() as error_files:
        try:
            result = _Agent(spec, DefaultLogsSpecs(log_dir=error_files), start_method="forkserver").run()
        finally:
            rendezvous.shutdown()
    if result.is_failed():
        rank, failure = min(result.failures.items(), key=lambda item: item[1].timestamp)
        message = failure.message["message"] if isinstance(failure.message, dict) else failure.message
        raise _WorkerError(f"Worker {rank} of {processes} failed with exit code {failure.exitcode}. {message}")
    return result.return_values[0]
