"""Small messages between machines of several processes: their contents, their round trips, and lost processes."""

import math
import os
import signal
import threading
from itertools import pairwise
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_slowmo import Lean, SlowMoFabricStrategy, SlowMoStrategy, SyncError, Workers
from lightning_slowmo.communication import direct
from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.control_plane import FIRST_BYTES
from lightning_slowmo.communication.relay import RelayedGather
from lightning_slowmo.communication.sockets import open_sockets
from tests.harness import run, run_trainers
from tests.on_workers import timeout
from tests.strategies.models import trainer

pytestmark = pytest.mark.processes


def gather_on_uneven_machines(rank):
    sockets, threads = open_sockets(), threading.active_count()
    workers = Workers.from_world(timeout(), machine=[2, 0, 2, 1, 0, 2][rank])
    with torch.inference_mode():
        waits = [workers.gather_numbers(torch.full((length,), rank + 0.5)) for length in (3, 0, 1)]
    for length in (0, FIRST_BYTES // 4, 10_000):
        assert workers.gather_objects("x" * rank * length) == ["x" * other * length for other in range(6)]
    for wait, length in zip(reversed(waits), (1, 0, 3), strict=True):
        assert wait().tolist() == [[other + 0.5] * length for other in range(6)]
    dist.all_reduce(total := torch.ones(1), group=workers.control)
    assert total == 6
    workers.close()
    assert (open_sockets(), threading.active_count()) == (sockets, threads)
    dist.barrier()  # a rank that exits would close its peers' sockets of the default group


def test_messages_arrive_by_rank_from_uneven_and_interleaved_machines():
    run(6, gather_on_uneven_machines)


def lose_a_process(rank, lost):
    """No survivor closes its sockets until all of them have noticed the loss."""
    survivors = dist.new_group([other for other in range(4) if other != lost])
    workers = Workers.from_world(timeout(), machine=rank // 2)
    dist.barrier()
    if rank == lost:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(SyncError) as raised:
        workers.gather_objects(rank)
    dist.barrier(survivors)
    workers.close()
    return str(raised.value)


@pytest.mark.parametrize("lost", [2, 3], ids=["a leader", "another process"])
def test_every_process_notices_a_lost_one_in_the_same_message(lost):
    errors = run(4, lose_a_process, lost, expect_failure=True)
    assert errors.pop(lost).startswith("died")
    for error in errors:
        assert error.startswith("Worker")
        assert "Timed out waiting" not in error
    assert ("by peer" if lost == 2 else "one of the ranks [2, 3] on") in errors[1]


def ring_round_trips(operation, size):
    """Return the round trips of one of gloo's collectives: an all-to-all is direct, the others are rings or trees."""
    name = operation.replace("_", "")
    costs = {"alltoall": 1, "allgather": size - 1, "allreduce": 2 * (size - 1)}
    costs |= dict.fromkeys(("barrier", "broadcast"), math.ceil(math.log2(size)))
    return next((cost for kind, cost in costs.items() if name.startswith(kind)), 0)


def record_round_trips(per_machine):
    """Return a list to which each collective between machines, of any group and thread, adds its round trips."""
    recorded = []

    def recording(name, original):
        def launch(*arguments, **options):
            group = next(each for each in arguments if isinstance(each, dist.ProcessGroup))
            if len({rank // per_machine for rank in dist.get_process_group_ranks(group)}) > 1:
                recorded.append(ring_round_trips(name, group.size()))
            return original(*arguments, **options)

        return launch

    for name in [name for name in vars(dist.ProcessGroup) if ring_round_trips(name, 2)]:
        setattr(dist.ProcessGroup, name, recording(name, getattr(dist.ProcessGroup, name)))
    direct.receive_and_send = recording("alltoall", direct.receive_and_send)
    return recorded


class Marking(LightningModule):
    """A model with an embedding table, which notes the number of collectives at each step, once none is in flight."""

    def __init__(self, recorded):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(40, 8), nn.Linear(8, 40))
        self.recorded, self.marks = recorded, []

    def training_step(self, batch, _):
        if relay := self.trainer.strategy.workers._relay:
            relay._gathers.put(last := RelayedGather(lambda: None))
            last.wait()
        for thread in threading.enumerate():
            if thread.name == "slowmo-transfer":
                thread.submit(lambda: None).wait()
        self.marks.append(len(self.recorded))
        return self.layers(batch).square().mean()

    def validation_step(self, batch, _):
        self.log("score", -float(self.global_step))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def round_trips_by_step(rank, machines, per_machine, per_worker, sync_every, folder):
    """Train with a validation and a checkpoint every 7 steps; return the round trips of each step's collectives."""
    place = {"GROUP_RANK": rank // per_machine, "LOCAL_RANK": rank % per_machine, "LOCAL_WORLD_SIZE": per_machine}
    os.environ.update({name: str(value) for name, value in place.items()})
    module = Marking(record_round_trips(per_machine))
    strategy = SlowMoStrategy(Lean(sync_every), processes_per_worker=per_worker)
    options = {"enable_checkpointing": True, "callbacks": ModelCheckpoint(folder, monitor="score", save_last=True)}
    batches = DataLoader(torch.randint(40, (200, 4), generator=torch.Generator().manual_seed(rank)))
    options |= {"num_nodes": machines, "max_steps": 11, "val_check_interval": 7, "limit_val_batches": 1}
    trainer(per_machine, strategy, **options).fit(module, batches, batches)
    return [module.recorded[start:end] for start, end in pairwise(module.marks)]


@pytest.mark.parametrize(("per_worker", "sync_every"), [(2, 2), (1, "auto")])
def test_syncs_validations_and_checkpoints_take_one_round_trip_per_message(per_worker, sync_every, tmp_path):
    machines = 1 + per_worker  # a ring of two would also take one round trip
    ranks = run_trainers(2 * machines, round_trips_by_step, machines, 2, per_worker, sync_every, tmp_path)
    assert {cost for steps in ranks for step in steps for cost in step} == {1}
    for steps in ranks:
        assert not steps[8]
        assert 0 < len(steps[9]) <= 6  # a sync: two control messages, and two phases each for the table and the rest
        # The validation with the ranges of its average, and two checkpoints that each agree before and after a write.
        assert 0 < len(steps[6]) <= 30


def round_trips_of_fabric(rank):
    os.environ.update(GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2), LOCAL_WORLD_SIZE="2")
    fabric = Fabric(accelerator="cpu", devices=2, num_nodes=2, strategy=SlowMoFabricStrategy())
    fabric.launch()
    recorded = record_round_trips(per_machine=2)
    fabric.barrier()
    assert fabric.broadcast(f"path {rank}", src=2) == "path 2"
    round_trips = sum(recorded)
    assert fabric.broadcast({"any object": rank}) == {"any object": 0}
    return round_trips


def test_a_barrier_and_a_small_broadcast_of_fabric_take_one_round_trip_each():
    assert max(run_trainers(4, round_trips_of_fabric)) == 2


def average_in_background(rank):
    workers, recorded = Workers.from_world(timeout()), record_round_trips(per_machine=1)
    torch.manual_seed(rank)
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        for numel in (1, 7, 1001, 3 * direct.RING_BYTES // dtype.itemsize - 1):
            x = torch.randn(numel).to(dtype)
            with workers.in_background():
                workers.traffic(), recorded.clear()
                wait = workers.mean(x.clone())
            mean, traffic = wait(), workers.traffic()
            assert sum(recorded) == 2
            assert torch.equal(mean, wait_for(workers.mean(x)))
            assert traffic == workers.traffic()


def test_an_overlapped_all_reduce_takes_two_round_trips_and_has_the_bits_and_bytes_of_the_ring():
    run(3, average_in_background)


def test_a_transfer_is_ready_to_receive_from_all_peers_before_it_sends():
    group = Mock(rank=lambda: 1, size=lambda: 3)
    wait_for(Workers().run_in_background(lambda: direct.all_to_all(torch.empty(3), torch.ones(3), group, True)))
    assert [name for name, *_ in group.method_calls] == ["recv", "recv", "send", "send"]
