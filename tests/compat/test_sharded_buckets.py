"""Up to 0.8, the buckets of a sharded model had empty shards, and mixed shardings."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from torch.distributed.device_mesh import init_device_mesh

from lightning_slowmo import Workers
from lightning_slowmo.algorithms import gossip
from lightning_slowmo.compat.states import earlier_buckets
from tests.engine.combinations import Files, differences, draw_for_shards, train
from tests.harness import run


def save_in_earlier_buckets_and_resume(rank):
    mesh, files = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"], Files()
    case = replace(draw_for_shards(0), algorithm="slowmo_osgp", frozen=(), events=(), checkpoint=21)
    workers = Workers.from_world(per_node=2)
    with patch.object(gossip, "buckets", earlier_buckets):
        first = train(workers, case, files, False, mesh)
    return [*differences("the resumed run", [first], [train(workers, case, files, True, mesh)])]


@pytest.mark.slow
@pytest.mark.processes
def test_gossip_messages_in_flight_survive_the_change_of_buckets():
    assert not any(run(4, save_in_earlier_buckets_and_resume))
