"""The engine's own work in a step and in a sync is small, and its shortcuts miss nothing."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_slowmo import Engine, LocalSGD, Workers
from lightning_slowmo.communication.checksums import launch_finite_check
from lightning_slowmo.engine.tensors.drift_sample import DriftSample


class Operators(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, _, args=(), kwargs=None):
        self.count += 1
        return function(*args, **kwargs or {})


def operators_of_the_engine(layers):
    """Count the operators in a period of a runtime whose sync does nothing."""
    net = nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))
    engine, counter = Engine(LocalSGD(3), [torch.optim.SGD(net.parameters())], Workers(), net), Operators()
    engine.runtimes[0].sync = lambda: None
    net(torch.ones(4)).sum().backward()
    for step in range(15):
        if step == 12:
            counter.count = 0
        with counter:
            engine.after_backward()
            engine.after_step()
    return counter.count


def test_the_engine_runs_no_operator_per_tensor():
    assert 0 < operators_of_the_engine(2) == operators_of_the_engine(12) < 25


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize(("value", "finite"), [(1e30, True), (torch.inf, False), (torch.nan, False)])
def test_a_value_whose_square_overflows_is_finite(dtype, value, finite):
    x = torch.ones(100, dtype=dtype)
    x[37] = value
    assert launch_finite_check([torch.ones(2), nn.Parameter(x)])() is finite


def test_the_drift_sample_follows_memory_that_is_assigned_and_parameters_that_are_frozen():
    net, sample = nn.Linear(1, 1), DriftSample()
    runtime = LocalSGD().bind(torch.optim.SGD(net.parameters()), Workers())
    sample.read(runtime)
    net.weight.data, net.bias.data = torch.full((1, 1), 2.0), torch.full((1,), 3.0)
    assert sample.read(runtime).tolist() == [2, 3]
    net.weight.requires_grad_(False)
    assert sample.read(runtime).tolist() == [3]
