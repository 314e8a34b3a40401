"""Finds the job that torchrun or srun has started, or starts one on this machine."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.multiprocessing
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch.accelerators import Accelerator
from lightning.pytorch.plugins.environments import ClusterEnvironment, SLURMEnvironment, TorchElasticEnvironment


@dataclass(frozen=True)
class Job:
    """This process's place in the job.

    Attributes:
        environment: Lightning's view of the launcher.
        device: the device of this process.
        accelerator: the Trainer's argument for that device.
        backend: the backend of blocking collectives.
    """

    environment: ClusterEnvironment
    device: torch.device
    accelerator: str | Accelerator
    backend: str

    @property
    def rank(self) -> int:
        """The global rank of this process."""
        return self.environment.global_rank()

    @property
    def size(self) -> int:
        """The number of processes."""
        return self.environment.world_size()


def launcher() -> ClusterEnvironment | None:
    """Return the environment of a launcher that has started several processes; None if this one is alone."""
    if "RANK" in os.environ and "LOCAL_RANK" in os.environ and int(os.environ.get("WORLD_SIZE", 1)) > 1:
        return TorchElasticEnvironment()
    if int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:  # SLURM_NTASKS is also set in a batch script without srun
        return SLURMEnvironment(auto_requeue=False)
    return None


def find_job(environment: ClusterEnvironment, backend: str | None) -> Job:
    """Return the job of a launched process, with its GPU if there are any. Surplus processes share GPUs."""
    if gpus := torch.cuda.device_count():
        return Job(environment, torch.device("cuda", environment.local_rank() % gpus), "cuda", backend or "nccl")
    return Job(environment, torch.device("cpu"), "cpu", backend or "gloo")


def start_processes(check: Callable[[Job], None], backend: str | None) -> None:
    """Call a function in one process per GPU, or in two without several GPUs. On a single GPU, these two use gloo.

    Raises:
        ProcessExitedException: if a process fails, after the others have been ended.
    """
    gpus = torch.cuda.device_count()
    if gpus == 1:
        print("NCCL needs two GPUs, so it is not checked: two processes share this one over gloo.", flush=True)
    size = max(gpus, 2)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(find_free_network_port()), WORLD_SIZE=str(size))
    torch.multiprocessing.spawn(_run_process, (check, backend, gpus == 1), size)


def _run_process(rank: int, check: Callable[[Job], None], backend: str | None, shares_gpu: bool) -> None:
    node, local_rank = (rank, 0) if shares_gpu else (0, rank)  # Lightning gives the processes of a node distinct GPUs
    os.environ.update(RANK=str(rank), GROUP_RANK=str(node), LOCAL_RANK=str(local_rank))
    check(find_job(TorchElasticEnvironment(), "gloo" if shares_gpu else backend))
