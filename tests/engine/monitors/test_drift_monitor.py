"""The warning of a drift that stays far above the healthy range."""

import warnings

import pytest
import torch

from lightning_slowmo import Engine, LocalSGD
from tests.on_workers import simulate


@pytest.mark.parametrize(("rate", "warns"), [(0.5, True), (0.01, False)])
def test_a_drift_that_stays_high_without_growing_gets_one_warning(rate, warns):
    def train(workers):
        p = torch.nn.Parameter(torch.ones(64))
        optimizer, generator = torch.optim.SGD([p], rate), torch.Generator().manual_seed(workers.rank)
        engine = Engine(LocalSGD(12), [optimizer], workers)
        for _ in range(120):
            p.grad = p.detach() - 1 + 3 * torch.randn(64, generator=generator)
            engine.after_backward()
            optimizer.step()
            engine.after_step()

    with warnings.catch_warnings(record=True, action="always") as caught:
        simulate(4, train)
    assert ["stays above 0.5" in str(each.message) for each in caught] == [True] * warns
