"""PyTorch's communication hooks as algorithms, beside the hooks themselves."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.accuracy.hooks import BFloat16, PowerSGD
from lightning_slowmo import Engine
from tests.on_workers import on_workers

pytestmark = pytest.mark.faults


def train(net: torch.nn.Module, rank: int, after_backward: Callable, steps: int = 6) -> torch.Tensor:
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    draws = torch.Generator().manual_seed(rank)
    for _ in range(steps):
        optimizer.zero_grad()
        net(torch.randn(5, 12, generator=draws)).square().sum().backward()
        after_backward(optimizer)
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in net.parameters()])


def model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Linear(12, 10)


@on_workers(2, each=("powersgd", "bfloat16"))
def test_workers_train_as_with_the_hook_of_ddp(workers, case):
    hooked = DistributedDataParallel(net := model())
    if case == "powersgd":
        state = PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)
        hooked.register_comm_hook(state, powerSGD_hook)
    else:
        hooked.register_comm_hook(None, bf16_compress_hook)
    expected = train(hooked, workers.rank, lambda optimizer: None)

    net, engines = model(), []

    def exchange(optimizer: torch.optim.Optimizer) -> None:
        if not engines:
            engines.append(Engine(PowerSGD(2) if case == "powersgd" else BFloat16(), [optimizer], workers))
            torch.manual_seed(np.random.RandomState(0).randint(1_000_000_000))
            engines[0].runtimes[0].state[net.weight]["Q"] = torch.randn(12, 2)  # as the hook draws it
            optimizer.register_step_post_hook(lambda *_: engines[0].after_step())
        engines[0].after_backward()

    torch.testing.assert_close(train(net, workers.rank, exchange), expected)
