"""Stage 1: all ranks arrive and describe themselves, before any process group exists that could hang."""

import os
import platform
import socket
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import NamedTuple

import lightning
import torch
import torch.distributed as dist

from lightning_slowmo import __version__
from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.commands.check.monitor import Monitor
from lightning_slowmo.communication.interfaces import describe_interface, name_interface
from lightning_slowmo.communication.sockets import raise_file_limit
from lightning_slowmo.communication.startup import LINGER, RollCall

ROLL_CALL = (
    "start all ranks with the same address and port of rank 0, and open that port; if one is slow, raise --timeout."
)
ALL_GPUS = (
    "let each process see all GPUs of its node, as Lightning needs in training too. Under srun, replace "
    "--gpus-per-task and --gpu-bind by --gpus-per-node. Otherwise check CUDA_VISIBLE_DEVICES."
)


class Rank(NamedTuple):
    """What a process says of itself.

    ``uuid`` is that of its GPU, and empty on a CPU. ``nccl_host`` is the name that NCCL takes in place of the host's.
    """

    node: int
    local_rank: int
    visible_gpus: int
    host: str
    device: str
    uuid: str
    interface: str
    versions: str
    nccl_host: str = ""


def check_ranks(monitor: Monitor) -> list[Rank]:
    """Collective: connect the monitors, print all ranks, and fail if one is missing or has no GPU of its own."""
    job = monitor.job
    monitor.begin_stage("ranks", f"versions, devices and network interfaces of {job.size} processes")
    # The roll call's own limit must expire first, because its error names the missing ranks. Rank 0 lingers after it.
    with monitor.step("the roll call", ROLL_CALL, patience=2 * (1 + LINGER / monitor.timeout)):
        name_interface(job.environment.main_address)
        raise_file_limit(job.size)
        call = RollCall(job.environment, timedelta(seconds=monitor.timeout), local_processes=0)
        call.wait()
        monitor.store = dist.PrefixStore("slowmo/check", call.store)
    with monitor.step("the inventory", "see whether `nvidia-smi` works on that node, and suits torch's CUDA version."):
        ranks = [Rank(*fields) for fields in monitor.gather(describe(job))]
    for index, rank in enumerate(ranks):
        monitor.say(f"  rank {index} on {rank.host}: {rank.device}; gloo uses {rank.interface}; {rank.versions}")
    _check_gpus(monitor, ranks)
    return ranks


def _check_gpus(monitor: Monitor, ranks: Sequence[Rank]) -> None:
    """Fail unless Lightning can give each process a GPU of its own, and say so if some GPUs have no process."""
    places = [(rank.uuid, rank.nccl_host if monitor.job.backend == "nccl" else rank.node) for rank in ranks]
    with monitor.step("the GPUs", "start at most one process per GPU, and check CUDA_VISIBLE_DEVICES."):
        for index, rank in enumerate(ranks):
            if rank.uuid and (first := places.index(places[index])) != index:
                refuser = "NCCL" if monitor.job.backend == "nccl" else "Lightning"
                monitor.fail(f"Ranks {first} and {index} share the GPU {rank.uuid}, which {refuser} refuses.", index)
    processes = Counter(rank.node for rank in ranks)
    with monitor.step("the GPUs", ALL_GPUS):
        for index, rank in enumerate(ranks):
            if 0 < rank.visible_gpus < processes[rank.node]:
                problem = f"Its node has {processes[rank.node]} processes, but it sees {rank.visible_gpus} of the GPUs."
                monitor.fail(problem, index)
    if rank_with_more := next((rank for rank in ranks if rank.visible_gpus > processes[rank.node]), None):
        used, gpus = processes[rank_with_more.node], rank_with_more.visible_gpus
        monitor.say(
            f"  Warning: {rank_with_more.host} has {gpus} GPUs, of which this job checks only {used}. For all, start a "
            f"process per GPU: `srun --ntasks-per-node {gpus}`, or `torchrun --nproc-per-node gpu`."
        )


def describe(job: Job) -> Rank:
    """Select this process's device, and return its description."""
    versions = {"lightning-slowmo": __version__, "lightning": lightning.__version__, "torch": torch.__version__}
    versions["Python"] = platform.python_version()
    device, uuid = f"cpu ({platform.machine()})", ""
    if job.device.type == "cuda":
        torch.cuda.set_device(job.device)
        gpu = torch.cuda.get_device_properties(job.device)
        tf32 = "on" if torch.backends.cuda.matmul.fp32_precision == "tf32" else "off"
        device, uuid = f"{job.device} ({gpu.name}, {gpu.uuid}, TF32 {tf32})", str(gpu.uuid)
        versions["CUDA"] = str(torch.version.cuda)
        if job.backend == "nccl":
            versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    listed = ", ".join(f"{name} {version}" for name, version in versions.items())
    place = job.environment.node_rank(), job.environment.local_rank(), job.visible_gpus
    nccl_host = os.environ.get("NCCL_HOSTID", "")
    return Rank(*place, socket.gethostname(), device, uuid, describe_interface(), listed, nccl_host)
