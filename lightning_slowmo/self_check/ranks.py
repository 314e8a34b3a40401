"""Stage 1: all ranks arrive and describe themselves, before any process group exists that could hang."""

from __future__ import annotations

import json
import platform
import socket
import time
from datetime import timedelta
from typing import Any, NamedTuple

import lightning
import torch
import torch.distributed as dist

from lightning_slowmo.communication.interfaces import describe_interface, name_interface
from lightning_slowmo.communication.sockets import raise_file_limit
from lightning_slowmo.communication.startup import LINGER, RollCall
from lightning_slowmo.self_check.job import Job
from lightning_slowmo.self_check.monitor import Monitor
from lightning_slowmo.version import __version__


class Rank(NamedTuple):
    """What a process says of itself; ``uuid`` is that of its GPU, and empty on a CPU."""

    node: int
    host: str
    device: str
    uuid: str
    interface: str
    versions: str


def check_ranks(monitor: Monitor) -> list[Rank]:
    """Collective: connect the monitors, print all ranks, and fail if one is missing or NCCL would share a GPU."""
    job = monitor.job
    monitor.begin_stage("ranks", f"versions, devices and network interfaces of {job.size} processes")
    advice = (
        "start all ranks with the same address and port of rank 0, and open that port; if one is slow, raise --timeout."
    )
    # The roll call's own limit must expire first, because its error names the missing ranks. Rank 0 lingers after it.
    with monitor.step("the roll call", advice, patience=2 * (1 + LINGER / monitor.timeout)):
        name_interface(job.environment.main_address)
        raise_file_limit(job.size)
        call = RollCall(job.environment, timedelta(seconds=monitor.timeout), local_processes=0)
        call.wait()
        monitor.store = dist.PrefixStore("slowmo/check", call.store)
    with monitor.step("the inventory", "see whether `nvidia-smi` works on that node, and suits torch's CUDA version."):
        ranks = _gather(monitor.store, job, describe(job))
    for index, rank in enumerate(ranks):
        monitor.say(f"  rank {index} on {rank.host}: {rank.device}; gloo uses {rank.interface}; {rank.versions}")
    with monitor.step("the GPUs", "start at most one process per GPU, and check CUDA_VISIBLE_DEVICES."):
        uuids = [rank.uuid for rank in ranks]
        for index, uuid in enumerate(uuids):
            if job.backend == "nccl" and uuid and (first := uuids.index(uuid)) != index:
                monitor.fail(f"Ranks {first} and {index} share the GPU {uuid}, which NCCL refuses.", index)
    return ranks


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
    return Rank(job.environment.node_rank(), socket.gethostname(), device, uuid, describe_interface(), listed)


def _gather(store: Any, job: Job, own: Rank) -> list[Rank]:
    keys = [f"rank/{rank}" for rank in range(job.size)]
    store.set(keys[job.rank], json.dumps(own))
    while not store.check(keys):  # a blocking read would lock the store's client, which the monitor needs
        time.sleep(0.05)
    return [Rank(*json.loads(text)) for text in store.multi_get(keys)]
