"""Process groups are created beside a default group that is bound to a GPU, and with the chosen backend."""

import os
import re
from pathlib import Path
from unittest.mock import patch

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import LightningEnvironment
from torch.distributed import distributed_c10d

import lightning_slowmo
from benchmarks.emulated_gpu.device import CARD, Pretend, PretendAccelerator
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import SlowMoFabricStrategy, SlowMoModelParallelStrategy, Workers, local_steps
from lightning_slowmo.communication import process_groups
from lightning_slowmo.communication.process_groups import default_backend
from lightning_slowmo.communication.startup import FailureChannel
from lightning_slowmo.elastic.membership import processes_as_one_worker
from tests.gpu.nccl import PretendNCCL
from tests.harness import run, run_trainers
from tests.on_workers import timeout

BACKENDS = "nccl", "gloo"


def create_groups(rank):
    """Create every kind of group on two machines of two processes; return the backends of those for tensors."""
    found = {}
    for backend in BACKENDS:
        with PretendWithStreams(), PretendNCCL(backend):
            FailureChannel(timeout(), machine=rank // 2).close()
            workers = Workers.from_world(timeout(), CARD, per_node=2, machine=rank // 2)
            with workers.in_background():
                mean = workers.mean(torch.full([2], float(workers.rank), device=CARD))
            assert mean().tolist() == [0.5, 0.5]
            elastic, model = processes_as_one_worker(), torch.nn.Linear(2, 2).to(CARD)
            with local_steps(model, torch.optim.SGD(model.parameters())) as steps:
                groups = workers.group, workers.node, elastic.node, steps.engine.workers.group
                found[backend] = {dist.get_backend(group) for group in groups}
            assert dist.group.WORLD.bound_device_id == CARD
            assert default_backend(torch.device("cpu")) == "gloo"
            workers.close(), elastic.close()
    return found


@pytest.mark.processes
def test_all_groups_are_created_beside_a_bound_default_group_and_follow_its_backend():
    assert run(4, create_groups) == [{backend: {backend} for backend in BACKENDS}] * 4


def connect_strategies(rank):
    """Connect two machines of two processes; return the backends of Fabric's groups and of the device mesh's."""
    os.environ |= {"NODE_RANK": str(rank // 2), "LOCAL_RANK": str(rank % 2)}
    found = {}
    for backend in BACKENDS:
        fabric = SlowMoFabricStrategy(processes_per_worker="all", process_group_backend=backend)
        sharded = SlowMoModelParallelStrategy(process_group_backend=backend)
        with Pretend(), PretendNCCL(backend):
            for strategy in (fabric, sharded):
                strategy.accelerator, strategy.cluster_environment = PretendAccelerator(), LightningEnvironment()
                strategy.parallel_devices, strategy.num_nodes = [CARD, CARD], 2
            sharded.connect(L.LightningModule())
            fabric.setup_environment()
            sharded.setup_environment()
            groups = fabric._workers.group, fabric._workers.node, sharded._writers if rank < 2 else None
            found[backend] = {dist.get_backend(group) for group in groups}
            fabric._workers.close()
    return found


@pytest.mark.processes
def test_fabric_and_the_sharded_strategy_connect_with_the_chosen_backend():
    assert run_trainers(4, connect_strategies) == [{backend: {backend} for backend in BACKENDS}] * 4


def settings_of_new_groups(rank):
    """Return gloo's interface and the scheduling policy under which each kind of group is requested."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))  # as outside the tests
    found = {}
    creators = (
        lambda backend: process_groups.new_group(backend, timeout()),
        lambda backend: process_groups.new_subgroup([[0]], backend, timeout()),
        lambda backend: process_groups._new_all_to_all_subgroup([[0]], backend or "gloo", timeout()),
    )
    for backend in (None, "gloo", "nccl", "cpu:gloo,cuda:nccl"):

        def recording(*_, backend=backend, **__):
            found.setdefault(backend, []).append((os.environ.get("GLOO_SOCKET_IFNAME"), os.sched_getscheduler(0)))

        for create in creators:
            with (
                patch.dict(os.environ, NCCL_SOCKET_IFNAME="lo"),
                patch.object(distributed_c10d, "_new_group_with_tag", recording),
            ):
                os.environ.pop("GLOO_SOCKET_IFNAME", None)
                create(backend)
    assert os.sched_getscheduler(0) == os.SCHED_OTHER
    return found


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_every_gloo_group_gets_the_jobs_interface_and_only_gloo_gets_batch_scheduling():
    assert run(1, settings_of_new_groups)[0] == {
        None: [("lo", os.SCHED_BATCH)] * 3,
        "gloo": [("lo", os.SCHED_BATCH)] * 3,
        "nccl": [(None, os.SCHED_OTHER)] * 3,
        "cpu:gloo,cuda:nccl": [("lo", os.SCHED_OTHER)] * 3,
    }


def test_only_one_module_asks_torch_for_new_groups():
    sources = Path(lightning_slowmo.__file__).parent.rglob("*.py")
    creating = [path.name for path in sources if re.search(r"dist\.(new_\w*group|split_group)", path.read_text())]
    assert creating == ["process_groups.py"]
