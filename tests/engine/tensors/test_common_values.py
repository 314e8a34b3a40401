"""The averaged model keeps the zeros, the bounds and the tensors that all workers have, under any algorithm."""

import pytest
import torch
from torch import nn

from lightning_slowmo import Lean
from tests.algorithms.presets import configured
from tests.engine.small_loop import equal, train
from tests.on_workers import simulate, taking_turns
from tests.pairwise import each_value

pytestmark = pytest.mark.core

INEXACT = "lean", "iso_loco", "sparse_loco", "qprsgd", "osgp", "slowmo, compressed", "slowmo, overlapped in fragments"
MASK = torch.rand(37, 4, generator=torch.Generator().manual_seed(0)) < 0.3


def network(dtype=torch.float32):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 37), nn.Tanh(), nn.Linear(37, 4)).to(dtype)
    net.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
    return net


def constrain(net):
    net[0].weight.data.mul_(MASK)
    net[2].weight.data.clamp_(0, 0.1)
    net[2].bias.data.copy_(torch.tensor([0.1, 0.2, 0.3, 0.7]))


def assert_constrained(workers, net):
    shown = [p.clone() for p in net.parameters()]
    constrain(net)
    assert all(map(torch.equal, shown, net.parameters(), strict=True))
    assert all(equal(workers, p) for p in shown)
    assert net[0].weight[MASK].all()


@pytest.mark.filterwarnings("ignore:.*keeps being overwritten")
@pytest.mark.parametrize(
    ("name", "dtype"), [("lean", torch.float32), *each_value(INEXACT, [torch.bfloat16, torch.float32])]
)
def test_masks_and_clamps_hold_in_every_validation_and_at_the_end(name, dtype):
    def run(workers):
        def hook(step, loop):
            constrain(net)
            with loop.consensus():
                assert_constrained(workers, net)

        constrain(net := network(dtype))
        train(workers, net, configured(name), 14, hook)
        assert_constrained(workers, net)

    simulate(3, run)


@taking_turns(3)
def test_a_zero_of_some_workers_is_averaged_like_any_value(workers):
    net, zeroed = network(), torch.arange(37) % 4 != workers.rank  # all workers zero every fourth element
    means = []

    def hook(step, loop):
        if step == 11:
            net[0].bias.data.copy_(net[0].bias.detach() / 1000 + 1).masked_fill_(zeroed, 0)
            means.append(torch.tensor(workers.gather_objects(net[0].bias.tolist())).mean(0))

    train(workers, net, Lean(), 11, hook)
    assert (net[0].bias == 0).tolist() == [index % 4 == 3 for index in range(37)]
    torch.testing.assert_close(net[0].bias.detach(), means[0], rtol=0, atol=0.01)


def test_a_mask_costs_one_bit_for_each_element_of_its_tensor():
    def bytes_of_the_end(workers, masks):
        net, before = network(), []

        def hook(step, loop):
            net[0].weight.data.mul_(MASK if masks else 1)
            before.append(workers.sent)

        net[0].weight.data.mul_(MASK)
        train(workers, net, Lean(), 11, hook)
        return workers.sent - before[-1]

    plain, masked = (simulate(2, lambda workers, m=masks: bytes_of_the_end(workers, m))[0] for masks in (False, True))
    assert masked - plain == pytest.approx(MASK.numel() / 8, abs=2)
