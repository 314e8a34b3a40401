"""A bfloat16 model whose optimizer steps float32 master copies is averaged through them."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from lightning_slowmo import LocalSGD, local_steps
from tests.on_workers import simulate


def train(workers, is_flat=False, forgets_bias=False):
    """Return the weights after the last sync, and the names of those without a copy. A forgotten bias has none."""
    torch.manual_seed(workers.rank)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).bfloat16()
    copied = [*model.parameters()][: -1 if forgets_bias else None]
    groups = [copied] if is_flat else [[p] for p in copied]
    masters = [nn.Parameter(parameters_to_vector(group).detach().float()) for group in groups]
    optimizer = torch.optim.SGD([*masters, nn.Parameter(torch.ones(4))], lr=0.1)
    with local_steps(model, optimizer, LocalSGD(2), workers) as steps:
        for x in torch.randn(4, 8, 4, generator=torch.Generator().manual_seed(workers.rank)).bfloat16():
            model.zero_grad()
            (model(x) - x).square().mean().backward()
            for master, group in zip(masters, groups, strict=True):
                master.grad = parameters_to_vector(p.grad for p in group).float()
            optimizer.step()
            with torch.no_grad():
                for p, values in zip(copied, torch.cat(masters).split([p.numel() for p in copied]), strict=True):
                    p.copy_(values.view_as(p))
                if forgets_bias:
                    model[1].bias -= 0.1 * model[1].bias.grad
        steps.engine.before_batch()
        return parameters_to_vector(model.parameters()).tolist(), [*steps.engine.replica.trained.unowned()]


@pytest.mark.parametrize("forgets_bias", [False, True])
@pytest.mark.parametrize("is_flat", [False, True])
def test_only_a_parameter_without_a_master_copy_is_averaged_directly(is_flat, forgets_bias):
    first, second = simulate(2, lambda workers: train(workers, is_flat, forgets_bias))
    assert first == second
    assert first[1] == ["1.bias"] * forgets_bias
