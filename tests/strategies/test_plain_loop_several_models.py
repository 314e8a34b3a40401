"""local_steps with two DDP models and one optimizer."""

import warnings

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import local_steps
from tests.on_workers import on_workers

WAYS = {
    "list": list,
    "ModuleList": nn.ModuleList,
    "ModuleDict": lambda models: nn.ModuleDict(zip("ab", models, strict=True)),
    "parent": lambda models: nn.Sequential(*models),
    "unwrapped": lambda models: [model.module for model in models],
}


def train(workers, choose, wrap=True):
    """Return the final weights, the number of DDP's all-reduces, and the warnings."""
    torch.manual_seed(0)
    models, all_reduces = [nn.Linear(4, 4), nn.Linear(4, 1)], []
    if wrap:
        models = [DistributedDataParallel(model) for model in models]
        for model in models:
            model.register_comm_hook(None, lambda state, bucket: all_reduces.append(1) or allreduce_hook(state, bucket))
    whole = nn.Sequential(*models)
    optimizer = torch.optim.SGD(whole.parameters(), 0.05)
    torch.manual_seed(workers.rank)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with local_steps(choose(models) if wrap else whole, optimizer, "slowmo", workers, sync_every=3):
            for x in torch.randn(10, 4):
                whole(x).square().backward()
                optimizer.step()
                optimizer.zero_grad()
    assert not any(model._forward_pre_hooks for model in models)
    return [p.tolist() for p in whole.parameters()], len(all_reduces), [str(w.message) for w in caught]


@on_workers(2, each=[*WAYS])
def test_several_models_train_as_one_without_ddps_all_reduce(workers, case):
    expected, _, _ = train(workers, None, wrap=False)
    assert train(workers, WAYS[case]) == (expected, 0, [])


@on_workers(2)
def test_a_wrapper_that_was_not_passed_keeps_all_reducing(workers):
    _, all_reduces, _ = train(workers, lambda models: models[0])
    assert all_reduces == 10


def test_an_optimizer_without_hooks_is_refused_with_the_fix():
    class Lookahead(torch.optim.Optimizer):
        def __init__(self, inner):
            self.param_groups = inner.param_groups

    model = nn.Linear(2, 2)
    context = local_steps(model, Lookahead(torch.optim.SGD(model.parameters())))
    with pytest.raises(TypeError, match="pass the optimizer that it wraps"):
        context.__enter__()
