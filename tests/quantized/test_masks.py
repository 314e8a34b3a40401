"""With 2 bits, a matrix that has a gradient hook on all ranks keeps 4 bits, and so its pruned weights stay zero."""

from functools import cache
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import Engine, Quantized, Workers, register_quantized_fsdp_hook, register_quantized_hook, together
from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.quantized import masks
from tests.harness import run

MASK = torch.rand(128, 128, generator=torch.Generator().manual_seed(0)) < 0.2


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128))


def prune(weight):
    local_tensor(weight.data).mul_(MASK)
    weight.register_hook(lambda gradient: gradient * MASK)


def prune_after_accumulation(weight):
    def mask(p):
        local_tensor(p.grad).mul_(MASK)

    local_tensor(weight.data).mul_(MASK)
    weight.register_post_accumulate_grad_hook(mask)


def watch(weight):
    weight.register_hook(lambda gradient: None)


def backward(model, rank, step):
    model(torch.randn(4, 128, generator=torch.Generator().manual_seed(10 * step + rank))).square().mean().backward()


def train(rank, changes, sharded=False):
    """Return the first weight after five steps, and the bytes. ``changes`` has functions of it by step and rank."""
    net = network()
    if sharded:
        model = fully_shard(net, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard")))
        hook = register_quantized_fsdp_hook(model, bits=2)
    else:
        model = DistributedDataParallel(net)
        hook = register_quantized_hook(model, bits=2)
    weight, optimizer = net[0].weight, torch.optim.SGD(model.parameters(), 0.1)
    for step in range(5):
        if change := changes.get((step, rank)):
            change(weight)
        backward(model, rank, step)
        optimizer.step()
        optimizer.zero_grad()
    return local_tensor(weight.detach()), hook.bytes_sent


def on_both(step, change):
    return {(step, 0): change, (step, 1): change}


PRUNED = {
    "from the start": on_both(0, prune),
    "after accumulation": on_both(0, prune_after_accumulation),
    "later": on_both(2, prune),
    "later, and watched on one rank": {(0, 0): watch, **on_both(2, prune)},
}
WATCHED = {"on one rank": {(0, 0): watch}, "later on one rank": {(1, 0): watch, (3, 0): watch}}


def run_all(rank):
    found = {name: train(rank, changes) for name, changes in PRUNED.items()}
    found |= {"sharded": train(rank, on_both(2, prune_after_accumulation), sharded=True), "no hook": train(rank, {})}
    with patch.object(masks, "PATIENCE", 0.05):
        return found | {name: train(rank, changes) for name, changes in WATCHED.items()}


@cache
def two_ranks():
    return run(2, run_all)


@pytest.mark.processes
@pytest.mark.parametrize("case", [*PRUNED, "sharded"])
def test_pruned_weights_stay_zero_and_the_other_matrix_keeps_2_bits(case):
    (weight, sent), (other, _) = (found[case] for found in two_ranks())
    assert weight.equal(other)
    assert weight.ne(0).equal(MASK)
    assert 1 < sent / two_ranks()[0]["no hook"][1] < 1.4


@pytest.mark.processes
@pytest.mark.parametrize("case", WATCHED)
def test_a_hook_that_some_rank_lacks_changes_nothing(case):
    for found in two_ranks():
        assert found[case][0].equal(found["no hook"][0])


def test_simulated_workers_spare_a_pruned_matrix_too():
    def train_worker(workers):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        engine = Engine(Quantized(2), [optimizer], workers, model)
        for step in range(4):
            if step == 2:
                prune(model[0].weight)
            backward(model, workers.rank, step)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
            optimizer.zero_grad()
        return model[0].weight.detach()

    assert all(weight.ne(0).equal(MASK) for weight in together(Workers.simulated(2), train_worker))
