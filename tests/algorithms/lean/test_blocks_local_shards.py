"""Fragments, blocks and buckets follow the local shard of a ``DTensor``."""

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from lightning_slowmo.algorithms.lean.blocks import snap_to_blocks
from lightning_slowmo.communication.buckets import buckets
from lightning_slowmo.runtime.fragments import equal_slices
from tests.on_workers import on_workers


@on_workers(2)
def test_fragments_cover_uneven_shards_once_and_agree_on_a_replicated_tensor(workers):
    mesh = init_device_mesh("cpu", (2,))
    placements = {(1, 30000): Shard(0), (900, 64): Replicate(), (601, 64): Shard(0), (300, 129): Shard(1)}
    model = [distribute_tensor(torch.zeros(shape), mesh, [placement]) for shape, placement in placements.items()]
    fragments = [snap_to_blocks(fragment) for fragment in equal_slices(model, 6)]
    for fragment in fragments:
        for bucket in buckets([model], 1, fragment):
            assert all(bucket.sizes)
            bucket.write(bucket.read() + 1)
    assert all(p.to_local().eq(1).all() for p in model)
    first, second = workers.gather_objects([str(fragment.get(model[1])) for fragment in fragments])
    assert first == second
