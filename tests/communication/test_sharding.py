"""An optimizer's sharded state survives as plain tensors and text."""

import io

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from lightning_slowmo.communication.sharding import from_plain_shards, with_plain_shards
from tests.harness import run


def save_and_load(rank):
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("data", "tensor"))
    layouts = [
        (mesh, [_StridedShard(0, split_factor=2), Shard(0)]),
        (mesh, [Partial("max"), Replicate()]),
        (mesh["data"], [Shard(1)]),
    ]
    tensors = [DTensor.from_local(torch.rand(4, 3) + rank, *layout) for layout in layouts]
    optimizer = torch.optim.SGD([torch.nn.Parameter(tensors[0]), torch.nn.Parameter(tensors[2])])
    torch.save(with_plain_shards({"moments": tensors, "step": 3}, optimizer), file := io.BytesIO())
    assert b"torch.distributed" not in file.getvalue()
    loaded = from_plain_shards(torch.load(io.BytesIO(file.getvalue())), optimizer)
    assert loaded["step"] == 3
    for t, saved in zip(loaded["moments"], tensors, strict=True):
        assert (t.device_mesh, t.placements, t.shape) == (saved.device_mesh, saved.placements, saved.shape)
        assert t.to_local().equal(saved.to_local())


@pytest.mark.processes
def test_each_kind_of_placement_comes_back_on_its_live_mesh():
    run(2, save_and_load)
