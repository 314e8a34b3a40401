"""Lean on the shards of FSDP2, against a numpy reference in which each shard has its own blocks."""

from itertools import pairwise

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from lightning_slowmo import Lean, Workers, local_steps
from tests.harness import run

SHAPES, STEPS, RATE = [(400, 40), (7,), (2, 9)], 13, 0.05

BOUNDS = {
    2: [(0, 100, 200, 300, 400), (0, 4, 7), (0, 1, 2)],
    3: [(0, 67, 134, 201, 268, 334, 400), (0, 3, 6, 7), (0, 1, 2)],
}
"""The rows between the blocks of each tensor, by the number of shards. The last tensor's third shard is empty."""


def targets(worker, step):
    random = np.random.default_rng([worker, step])
    return [random.normal(size=shape) for shape in SHAPES]


def quantized(block):
    """Round to 7 levels, with one step size per 512 elements."""
    parts = np.split(block.ravel(), range(512, block.size, 512))
    widths = [min(0.6508 * np.linalg.norm(x) / np.sqrt(np.float32(x.size)), abs(x).max() / 3) for x in parts]
    return np.concatenate([w * np.round(x / w).clip(-3, 3) for x, w in zip(parts, widths, strict=True)]).reshape(
        block.shape
    )


def outer_step(q):
    """Return the mean of vectors; of matrices the orthogonalized mean, with the workers' row norms."""
    mean, norms = q.mean(0), np.linalg.norm(q, axis=-1)
    if mean.ndim == 1:
        return mean
    u, _, vt = np.linalg.svd(mean, full_matrices=False)
    return u @ vt * ((norms**2).sum(0) / norms.sum(0) / np.linalg.norm(u @ vt, axis=1))[:, None] * (mean != 0)


def reference_block(tensor, rows, first_sync):
    """Return the global parameters of a block that is sent every 4 steps, and arrives 2 steps later."""
    anchor = np.zeros(SHAPES[tensor])[rows]
    x, residuals, owner_residual, in_flight = np.stack([anchor] * 2), np.stack([anchor] * 2), 0 * anchor, {}
    for step in range(1, STEPS + 1):
        x = x - RATE * (x - [targets(worker, step)[tensor][rows] for worker in range(2)])
        if step % 4 == first_sync % 4:
            residuals += x - anchor
            q = np.stack([*map(quantized, residuals)])
            residuals -= q
            owner_residual += outer_step(q)
            delta = quantized(owner_residual)
            owner_residual -= delta
            in_flight[step + 2] = x, delta
        if step in in_flight:
            sent, delta = in_flight.pop(step)
            anchor += delta
            residuals += (x - sent) / 2
            x = anchor + (x - sent) / 2
    return anchor


def reference(tensor, shards):
    """The first fragment has the first block of each shard of the large matrix, and the second has the rest."""
    blocks = enumerate(pairwise(BOUNDS[shards][tensor]))
    return np.concatenate([reference_block(tensor, slice(*rows), 4 if tensor or i % 2 else 2) for i, rows in blocks])


class Quadratic(nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape, dtype=torch.float64) for shape in SHAPES)

    def forward(self, wanted):
        return sum((p - torch.from_numpy(x)).square().sum() / 2 for p, x in zip(self.weights, wanted, strict=True))


def train(rank, shards):
    mesh = init_device_mesh("cpu", (2, shards), mesh_dim_names=("worker", "shard"))
    model, workers = fully_shard(Quadratic(), mesh=mesh["shard"]), Workers.from_world(per_node=shards)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    with local_steps(model, optimizer, Lean(4, sgd_lr_scale=1.0, match_progress=False), workers) as steps:
        for step in range(1, STEPS + 1):
            model(targets(workers.rank, step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        return [steps.engine.runtimes[0].state[p]["anchor"].numpy().copy() for p in model.parameters()]


@pytest.mark.processes
@pytest.mark.parametrize("shards", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_the_global_parameters_match_the_numpy_reference_and_are_identical_on_the_workers(shards):
    for tensor, anchors in enumerate(zip(*run(2 * shards, train, shards), strict=True)):
        first, second = np.concatenate(anchors[:shards]), np.concatenate(anchors[shards:])
        np.testing.assert_array_equal(first, second)
        np.testing.assert_allclose(first, reference(tensor, shards), rtol=0, atol=1e-10)
