"""Starts a run's worker processes on this node, unless torchrun or srun has already done so.

torch's elastic agent starts and monitors the processes, as in torchrun. Lightning's own launcher would repeat the
command line in its children, which for a sweep is the whole sweep.
"""

import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.hydra_context import hydra_job, with_current_hydra
from recipes.configuration.search_path import CONF
from recipes.launching.child_processes import import_as_script, release_start_method
from recipes.storage import trials  # noqa: F401  (the workers need its resolver to read a trial's hydra section)
from recipes.tracking.logs import LOG
from recipes.training.slurm import Requeued
lazy from recipes.storage.record import Record

_server_variables: dict[str, str] = {}
"""The ``hydra.job.env_set`` under which the workers' fork server has started."""


def processes_of(trainer: DictConfig) -> int:
    """Return the number of processes that a Trainer's configuration asks for on this node.

    Raises:
        ValueError: if it asks for several nodes, whose processes cannot be started from here.
    """
    if trainer.num_nodes > 1:
        raise ValueError(
            f"trainer.num_nodes={trainer.num_nodes} needs a launcher on each node: put srun before the command, or use "
            f"`torchrun --nnodes {trainer.num_nodes} --nproc-per-node {trainer.devices} --rdzv-backend c10d "
            "--rdzv-endpoint HOST:PORT --no-python slowmo-train ...`. To train on this node only, simulate all workers "
            "on one device (trainer=simulated), or use one worker per device and adjust the learning rate "
            "(trainer=gpu, trainer=cpu)."
        )
    devices = trainer.devices
    if isinstance(devices, int) and devices > 0:
        return devices
    if OmegaConf.is_list(devices):
        return len(devices)
    if trainer.accelerator == "cpu":
        return 1
    import torch

    return max(1, torch.cuda.device_count())  # "auto", -1


def start_workers(config: DictConfig, processes: int) -> Record:
    """Run :func:`recipes.training.job.run` in new processes and wait for them.

    The processes are forked from a server that has imported the recipes, so later runs of a sweep start quickly.

    Returns:
        The record of rank 0.

    Raises:
        RuntimeError: with the error of the first worker that failed. The others have been terminated.
        SystemExit: on SIGTERM or SIGINT, which must end a whole sweep and not only its current job.
    """
    if "forkserver" not in multiprocessing.get_all_start_methods():
        raise RuntimeError("The recipes fork their workers, which this system cannot do. On Windows, use WSL.")
    from torch.distributed.elastic.multiprocessing import SignalException

    from recipes.launching.agent import _run_in_workers, _WorkerError
    from recipes.training import job

    hydra = with_current_hydra(config)
    _renew_server(dict(HydraConfig.get().job.env_set) if hydra is not None else {})
    targets = (config[group]._target_ for group in ("data", "model"))
    modules = {each.rpartition(".")[0] for each in targets if each.startswith("recipes.")}  # others may need the folder
    multiprocessing.get_context("forkserver").set_forkserver_preload([job.__name__, *sorted(modules)])
    if os.environ.get("HYDRA_FULL_ERROR") != "1":  # the agent would print the traceback that is in the run's log
        logging.getLogger("torch.distributed.elastic.multiprocessing.api").setLevel(logging.CRITICAL)
    _start_server()
    with _restoring_signal_handlers():
        try:
            return _run_in_workers(_run_worker, (config, hydra), processes)
        except SignalException as received:
            _stop_server()  # it may still be importing, and would then fork a worker for a run that has ended
            print(f"Stopped by {received.sigval.name}.", file=sys.stderr)
            sys.exit(128 + received.sigval)
        except _WorkerError as error:
            log = os.path.join(config.run.folder, LOG)
            raise RuntimeError(f"{error}\nThe workers' output and tracebacks are in {log}.") from None


def _renew_server(variables: dict[str, str]) -> None:
    """End the fork server if it has another job's ``hydra.job.env_set``, which its workers would inherit.

    Setting the variables in the workers is too late for those that a library reads when it is imported.
    """
    if variables != _server_variables:
        _stop_server()
    _server_variables.clear()
    _server_variables.update(variables)


def _stop_server() -> None:
    from multiprocessing import forkserver

    server: Any = forkserver._forkserver  # type: ignore[attr-defined]
    if server._forkserver_pid is not None:
        os.kill(server._forkserver_pid, signal.SIGKILL)  # it would wait for all processes that it has ever forked
        server._stop()


def _start_server() -> None:
    """Start the fork server with SIGINT blocked. Ctrl-C would otherwise end its imports with a traceback.

    It starts beside the recipes, because Python puts its folder before the installed packages. The workers get this
    process's folder and import path.
    """
    from multiprocessing import forkserver, resource_tracker

    here, before = os.getcwd(), signal.pthread_sigmask(signal.SIG_BLOCK, [])
    try:
        os.chdir(CONF.parent)
        resource_tracker.ensure_running()  # its start unblocks the signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        forkserver.ensure_running()
    finally:
        os.chdir(here)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def run_here(config: DictConfig) -> Record | None:
    """Run :func:`recipes.training.job.run` in this process, which is one of the run's workers."""
    from recipes.training import job

    import_as_script(config)
    return job.run(config)


def _run_worker(config: DictConfig, hydra: DictConfig | None) -> Record | None:
    release_start_method()  # a child of multiprocessing has the one with which it was started
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    with hydra_job(hydra) if hydra is not None else nullcontext():
        try:
            return run_here(config)
        except SystemExit as stop:
            if stop.code or isinstance(stop, Requeued):
                raise
            # After exit code 0, the agent would report the other workers' lost connections as the cause.
            raise RuntimeError("SIGTERM or a call of sys.exit() ended it before the run had finished.") from stop


@contextmanager
def _restoring_signal_handlers() -> Iterator[None]:
    """Undo the elastic agent's signal handlers, whose exception Hydra would take for the failure of a later job."""
    before = {number: signal.getsignal(number) for number in signal.valid_signals()}
    try:
        yield
    finally:
        if threading.current_thread() is threading.main_thread():
            for number, handler in before.items():
                if handler is not None and signal.getsignal(number) != handler:
                    signal.signal(number, handler)
