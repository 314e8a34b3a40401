"""Which parameters workers exchange, whatever optimizers hold them and in which order."""

import re
from functools import cache

import pytest
import torch

from lightning_slowmo import PRESETS, Engine, SyncError
from tests.on_workers import simulate, taking_turns


def regression(workers):
    """A batch for each step, and a module of layers with one shape."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(*[torch.nn.Sequential(torch.nn.Linear(5, 5), torch.nn.Tanh()) for _ in range(4)])
    noise = torch.Generator().manual_seed(workers.rank)
    return net, iter(lambda: torch.randn(8, 5, generator=noise), None)


def train(workers, name, arrange, kind=torch.optim.SGD, steps=30):
    """Train with groups whose parameters ``arrange`` puts into an order; return the weights by name."""
    net, batches = regression(workers)
    decay = [p for p in net.parameters() if p.dim() > 1]
    others = [p for p in net.parameters() if p.dim() == 1]
    groups = [{"params": arrange(decay), "weight_decay": 0.01}, {"params": arrange(others)}]
    optimizer = kind(groups, lr=0.05)
    engine = Engine(PRESETS[name], [optimizer], workers, module=net)
    for _, x in zip(range(steps), batches, strict=False):
        (net(x) - x.flip(1)).square().mean().backward()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        optimizer.zero_grad()
    engine.finish()
    return [p.detach() for p in net.parameters()]


@taking_turns(3, each=["slowmo", "lean", "osgp", "squarm_sgd", "allreduce"])
def test_parameters_that_workers_hold_in_other_orders_are_exchanged_by_name(workers, name):
    mixed = train(workers, name, lambda group: group[workers.rank :] + group[: workers.rank])
    assert all(map(torch.equal, mixed, train(workers, name, list), strict=True))


@taking_turns(2)
def test_groups_of_other_parameters_are_refused_by_name(workers):
    with pytest.raises(SyncError, match=re.escape("0.0.weight (trained in group 0 of optimizer 0) is of shape [5, 5]")):
        train(workers, "slowmo", lambda group: group[workers.rank :])


OPTIONS = {torch.optim.Adam: {"lr": 0.003}, torch.optim.SGD: {"lr": 0.05, "momentum": 0.9}}


def two_tasks(workers, name, kind, steps=240):
    """Train an encoder with an optimizer for each of two heads; return the largest weight and the loss."""
    torch.manual_seed(1)
    teacher = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 4))
    encoder = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh())
    heads = torch.nn.ModuleList([torch.nn.Linear(16, 2), torch.nn.Linear(16, 2)])
    optimizers = [kind([*encoder.parameters(), *head.parameters()], **OPTIONS[kind]) for head in heads]
    module = torch.nn.ModuleList([encoder, heads])
    engine = Engine(PRESETS[name], optimizers, workers, module=module)
    noise = torch.Generator().manual_seed(workers.rank)
    teacher.requires_grad_(False)

    def loss(x, task):
        return (heads[task](encoder(x)) - teacher(x).split(2, 1)[task]).square().mean()

    for _ in range(steps):
        x = torch.randn(16, 8, generator=noise)
        for index, optimizer in enumerate(optimizers):
            optimizer.zero_grad()
            loss(x, index).backward()
            engine.after_backward(index=index)
            optimizer.step()
            engine.after_step(index)
    engine.finish()
    x = torch.randn(500, 8, generator=torch.Generator().manual_seed(9))
    return max(float(p.detach().abs().max()) for p in module.parameters()), (loss(x, 0) + loss(x, 1)).item()


@cache
def on_two_workers(name, kind):
    return simulate(2, lambda workers: two_tasks(workers, name, kind))


@pytest.mark.parametrize(
    ("name", "kind"), [("slowmo", torch.optim.SGD), ("lean", torch.optim.Adam), ("osgp", torch.optim.SGD)]
)
def test_a_parameter_that_two_optimizers_hold_trains_as_with_averaged_gradients(name, kind):
    for (_, usual), (largest, loss) in zip(on_two_workers("allreduce", kind), on_two_workers(name, kind), strict=True):
        assert largest < 3
        assert loss < 1.3 * usual


@taking_turns(2)
def test_an_algorithm_that_replaces_the_step_refuses_a_parameter_with_two_optimizers(workers):
    with pytest.raises(ValueError, match=r"needs one optimizer from the start, which 0\.0\.weight"):
        two_tasks(workers, "apmsqueeze", torch.optim.Adam)
