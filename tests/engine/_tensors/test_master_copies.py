"""A bfloat16 model whose optimizer steps float32 master copies is averaged through them."""

import warnings

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from lightning_slowmo import LocalSGD, local_steps
from tests.on_workers import simulate


def train(workers, is_flat=False, forgets_bias=False):
    """Return the weights after the last sync. A forgotten bias is trained by hand, beside an unrelated parameter."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).bfloat16()
    copied = [*model.parameters()][: -1 if forgets_bias else None]
    groups = [copied] if is_flat else [[p] for p in copied]
    masters = [nn.Parameter(parameters_to_vector(group).detach().float()) for group in groups]
    optimizer = torch.optim.SGD([*masters, nn.Parameter(torch.ones(4))], lr=0.1)
    with local_steps(model, optimizer, LocalSGD(2), workers):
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
        return parameters_to_vector(model.parameters()).tolist()


def weights_and_warnings(**options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        weights = simulate(2, lambda workers: train(workers, **options))
    return weights, [str(each.message) for each in caught if "never averaged" in str(each.message)]


@pytest.mark.parametrize("is_flat", [False, True])
def test_parameters_with_master_copies_are_averaged_without_a_warning(is_flat):
    (first, second), messages = weights_and_warnings(is_flat=is_flat)
    assert first == second
    assert messages == []


@pytest.mark.parametrize("is_flat", [False, True])
def test_only_a_parameter_without_a_master_copy_is_named(is_flat):
    (first, second), messages = weights_and_warnings(is_flat=is_flat, forgets_bias=True)
    assert first != second
    assert len(messages) == 2  # one on each worker
    assert all(text.startswith("1.bias is never averaged") and "The same holds" not in text for text in messages)
