"""Up to 0.8, the buckets of a sharded model had empty shards, and mixed shardings."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from torch.distributed.device_mesh import init_device_mesh

from lightning_slowmo import Workers
from lightning_slowmo.algorithms import gossip
from lightning_slowmo.communication.buckets import Bucket, buckets
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.engine.replica import Replica
from tests.engine.combinations import Files, differences, draw_for_shards, train
from tests.harness import run


def earlier_buckets(groups, most=None):
    """Divide a sharded model as if its tensors were whole."""
    wholes = {p: local_shard(p).new_empty(()).expand(p.shape) for group in groups for p in group}
    parameters = {whole: p for p, whole in wholes.items()}
    divided = buckets([[wholes[p] for p in group] for group in groups], most)
    return [Bucket([parameters[whole] for whole in bucket.parameters], bucket.group) for bucket in divided]


def state_of_0_8(*arguments, today=Replica.state_dict, **options):
    state = today(*arguments, **options) | {"version": "0.8.0", "started_with": "0.8.0"}
    del state["settings"]
    for unit in state["units"]:
        unit["base"]["messages_are_means"], unit["stepped"] = True, [*unit.pop("stepped_at")]
    return state


def save_in_earlier_buckets_and_resume(rank):
    mesh, files = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"], Files()
    case = replace(draw_for_shards(0), algorithm="slowmo_osgp", frozen=(), events=(), checkpoint=21)
    workers = Workers.from_world(per_node=2)
    with patch.object(gossip, "buckets", earlier_buckets), patch.object(Replica, "state_dict", state_of_0_8):
        first = train(workers, case, files, False, mesh)
    return [*differences("the resumed run", [first], [train(workers, case, files, True, mesh)])]


@pytest.mark.slow
@pytest.mark.processes
def test_gossip_messages_in_flight_survive_the_change_of_buckets():
    assert not any(run(4, save_in_earlier_buckets_and_resume))
