"""Syncs see the digits that an optimizer with Kahan summation keeps beside a bfloat16 weight."""

import pytest
import torch
from torch import nn

from lightning_slowmo import Gossip, Lean, SlowMo, local_steps
from lightning_slowmo.communication.layout import STAND_INS
from lightning_slowmo.runtime.optimizer_probes import compensation_key
from tests.on_workers import taking_turns


class CompensatedSGD(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            state["last"] = p.grad.clone()
            exact = p.float() + state.get("rest", 0) - self.param_groups[0]["lr"] * p.grad.float()
            state["rest"] = (exact - p.copy_(exact)).to(p.dtype)


@pytest.mark.parametrize(("kind", "key"), [(CompensatedSGD, "rest"), (torch.optim.Adam, None), (torch.optim.SGD, None)])
def test_the_buffer_is_recognized_by_what_a_step_does_with_it(kind, key):
    assert compensation_key(kind(nn.Linear(2, 2).bfloat16().parameters(), lr=0.1)) == key


@taking_turns(2, each=[SlowMo(sync_every=3), Lean(), Gossip()])
def test_steps_below_the_weights_precision_are_synced_as_in_float32(workers, case):
    def distance(dtype):
        model, generator = nn.Linear(16, 8, bias=False, dtype=dtype), torch.Generator().manual_seed(workers.rank)
        nn.init.ones_(model.weight)
        gradient, optimizer = torch.randn(8, 16, generator=generator), CompensatedSGD(model.parameters(), 2e-5)
        with local_steps(model, optimizer, case, workers):
            for _ in range(20):
                model.weight.grad = gradient.to(dtype)
                optimizer.step()
            return model.weight.detach().float() - 1 + optimizer.state[model.weight]["rest"]

    half, full = distance(torch.bfloat16), distance(torch.float32)
    assert (half - full).norm() < 0.1 * full.norm()
    workers.gather_objects(None)
    assert not STAND_INS
