"""Under Fabric, a module may be set up after its optimizer, and a program may end without ``finish()``."""

import os
import warnings

import psutil
import pytest
import torch
from lightning import Fabric
from torch import nn

from lightning_slowmo import LocalSGD, SlowMoFabricStrategy
from tests.harness import LIMIT, busy, run_trainers
from tests.on_workers import timeout

pytestmark = pytest.mark.processes


def launched():
    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(LocalSGD(8), timeout=timeout()))
    fabric.launch()
    torch.manual_seed(0)
    return fabric


def train_two_modules(rank):
    fabric, found = launched(), []
    for sets_up_head in False, True:
        body, head = nn.Linear(2, 2), nn.Linear(2, 1)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            body, optimizer = fabric.setup(body, torch.optim.SGD([*body.parameters(), *head.parameters()], 0.1))
            head = fabric.setup(head) if sets_up_head else head
            for _ in range(3):
                fabric.backward(head(body(torch.full([2], rank + 1.0))).sum())
                optimizer.step()
            fabric.strategy.finish()
        first, second = fabric.all_gather(head.weight.detach())
        found.append((any("trains its own" in str(each.message) for each in caught), not torch.equal(first, second)))
    return found


def test_the_warning_that_each_worker_trains_its_own_module_comes_only_if_that_is_true():
    assert run_trainers(2, train_two_modules)[0] == [(True, True), (False, False)]


def end_before_a_sync(rank):
    fabric = launched()
    model, optimizer = fabric.setup(net := nn.Linear(2, 1), torch.optim.SGD(net.parameters(), 0.1))
    host = psutil.Process(fabric.broadcast(os.getpid()))
    for step in range(5):
        fabric.backward(model(torch.ones(2)).sum())
        optimizer.step()
        if (rank, step) == (1, 0):
            host.wait(LIMIT * busy())
    if rank == 0:
        os._exit(0)


def test_a_rank_takes_its_last_steps_after_rank_0_has_ended_with_the_store():
    assert run_trainers(2, end_before_a_sync, expect_failure=True)[1] is None
