"""Finds the job that torchrun or srun has started, or starts this machine's processes of one."""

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
        visible_gpus: the number of GPUs that this process sees.
        gpu_indices: those of the job's processes on this node, if they are not the first ones.
    """

    environment: ClusterEnvironment
    device: torch.device
    accelerator: str | Accelerator
    backend: str
    visible_gpus: int = 0
    gpu_indices: list[int] | None = None

    @property
    def rank(self) -> int:
        """The global rank of this process."""
        return self.environment.global_rank()

    @property
    def size(self) -> int:
        """The number of processes."""
        return self.environment.world_size()


def launcher() -> ClusterEnvironment | None:
    """Return the environment of a launcher that has started several processes; None if it has started only this."""
    if "RANK" in os.environ and "LOCAL_RANK" in os.environ and int(os.environ.get("WORLD_SIZE", 1)) > 1:
        return TorchElasticEnvironment()
    if int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:  # SLURM_NTASKS is also set in a batch script without srun
        return SLURMEnvironment(auto_requeue=False)
    return None


def named_node() -> int | None:
    """Return ``NODE_RANK`` if this command was started on each node by hand, as Lightning allows; else None."""
    if "NODE_RANK" not in os.environ or "TORCHELASTIC_RUN_ID" in os.environ:
        return None
    node = int(os.environ["NODE_RANK"])
    return node if node or "MASTER_PORT" in os.environ else None  # some clouds set NODE_RANK=0 on every machine


def find_job(environment: ClusterEnvironment, backend: str | None) -> Job:
    """Return the job of a launched process, with its GPU if there are any. Stage 1 refuses surplus processes."""
    if gpus := torch.cuda.device_count():
        return Job(environment, torch.device("cuda", environment.local_rank() % gpus), "cuda", backend or "nccl", gpus)
    return Job(environment, torch.device("cpu"), "cpu", backend or "gloo")


def start_processes(check: Callable[[Job], None], backend: str | None, nodes: int = 1, node: int = 0) -> None:
    """Call a function in one process per GPU, or in one without GPUs.

    A single node starts at least two. On a single GPU, each of these two is a node.

    Args:
        check: the function.
        backend: the backend that the user has chosen, if any.
        nodes: the number of nodes. Several meet at ``MASTER_ADDR`` and ``MASTER_PORT``.
        node: the rank of this one.

    Raises:
        ProcessExitedException: if a process fails, after the others have been ended.
    """
    gpus = torch.cuda.device_count()
    size, shares_gpu = max(gpus, 1 if nodes > 1 else 2), gpus == nodes == 1
    if shares_gpu:
        print("Two processes share the only GPU as if they were two hosts, so the times say nothing.", flush=True)
    if nodes == 1:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(find_free_network_port()))
    os.environ["WORLD_SIZE"] = str(nodes * size)
    os.environ.pop("TORCHELASTIC_USE_AGENT_STORE", None)  # a torchrun that has started this process serves another port
    torch.multiprocessing.spawn(_run_process, (check, backend, node * size, size, shares_gpu), size)


def as_a_host_of_its_own(rank: int) -> dict[str, str]:
    """Return the variables with which a process shares its GPU with other ranks, which Lightning and NCCL refuse.

    Both take it for the only process of a host, and NCCL reaches the others over the loopback interface.
    """
    place = {"GROUP_RANK": str(rank), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "NCCL_HOSTID": f"host{rank}"}
    return place | {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}


def _run_process(
    index: int, check: Callable[[Job], None], backend: str | None, first_rank: int, per_node: int, shares_gpu: bool
) -> None:
    rank = first_rank + index
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank // per_node), LOCAL_RANK=str(rank % per_node))
    if shares_gpu:
        os.environ.update(as_a_host_of_its_own(rank))
    check(find_job(TorchElasticEnvironment(), backend))
