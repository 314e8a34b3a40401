"""Which edits between two optimizer steps count as overwrites, and what watching for them costs."""

import copy

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_slowmo.engine.tensors.overwrites import MAX_PENDING, WeightOverwriteDetector

pytestmark = pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=["as bytes", "as tensors"])


class Net(nn.Module):
    def __init__(self, dtype, **table):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.head = nn.Embedding(500, 8, **table), nn.Linear(8, 8)
        self.routing_bias = nn.Parameter(torch.zeros(4))
        self.to(dtype)

    def forward(self, ids):
        return self.head(self.table(ids)).square().mean()


def overwrites(net, edit=lambda step: None, period=6, periods=6):
    """Train, call ``edit`` before each step, and return the overwritten parameters' names by period."""
    detector, optimizer = WeightOverwriteDetector(net), torch.optim.SGD(net.parameters(), 0.05)
    detector.reset(net.parameters())
    found = {}
    for step in range(period * periods):
        edit(step)
        optimizer.zero_grad()
        net(torch.randint(500, (2,))).backward()
        detector.before_update()
        optimizer.step()
        detector.after_update()
        if step % period in (0, period - 1):  # the engine evaluates at outer steps and at syncs
            detector.evaluate()
            for name in (name for name, p in net.named_parameters() if p in detector.overwritten):
                found.setdefault(step // period, set()).add(name)
            detector.overwritten.clear()
        if step % period == period - 1:
            detector.next_period()
    return found


@pytest.mark.parametrize("period", [6, 2 * MAX_PENDING])
def test_a_tensor_that_is_moved_by_hand_at_every_step_is_trained_until_it_jumps(dtype, period):
    net = Net(dtype)

    def edit(step):
        net.routing_bias.data += 1e-3 * torch.randn(4).sign() * bool(step) + 5 * (step == 2 * period + 3)

    assert overwrites(net, edit, period, periods=4) == {2: {"routing_bias"}}


def test_an_edit_in_every_period_is_an_overwrite_only_the_first_time(dtype):
    net = Net(dtype)
    assert overwrites(net, lambda step: net.head.bias.data.add_(5 * (step % 6 == 3))) == {0: {"head.bias"}}


def test_an_edit_in_every_other_period_is_an_overwrite_each_time(dtype):
    net = Net(dtype)
    found = overwrites(net, lambda step: net.routing_bias.data.add_(5 * (step % 12 == 3)))
    assert found == {period: {"routing_bias"} for period in (0, 2, 4)}


def test_two_overwrites_in_one_period_do_not_hide_each_other(dtype):
    net = Net(dtype)
    assert overwrites(net, lambda step: net.routing_bias.data.add_(5 * (step in (8, 9)))) == {1: {"routing_bias"}}


def test_rows_that_max_norm_shortens_at_their_first_lookup_are_trained(dtype):
    assert overwrites(Net(dtype, max_norm=1.0), period=2, periods=40) == {}


def test_loading_the_weights_of_a_few_steps_ago_is_an_overwrite(dtype):
    net, saved = Net(dtype), {}
    net.table.requires_grad_(False)

    def edit(step):
        saved.update(copy.deepcopy(net.state_dict()) if step == 19 else {})
        if step == 21:
            net.load_state_dict(saved)

    assert overwrites(net, edit) == {3: {"head.weight", "head.bias"}}


def test_manual_weight_decay_is_not_an_overwrite(dtype):
    net = Net(dtype)
    assert overwrites(net, lambda _: [p.data.mul_(0.9999) for p in net.parameters()]) == {}


def test_updates_that_are_merged_are_no_edit_and_hide_no_later_one(dtype):
    net = Net(dtype)
    detector = WeightOverwriteDetector(net)
    detector.reset(net.parameters())
    with detector.one_update():
        for p in (net.head.bias, net.head.weight):
            detector.before_update()
            p.data.add_(5)
            detector.after_update(outer_step=True)
    net.routing_bias.data.add_(5)
    detector.before_update()
    detector.evaluate()
    assert detector.overwritten == {net.routing_bias}


def test_a_step_launches_at_most_two_operations_and_reads_nothing_back(dtype):
    class Operations(TorchDispatchMode):
        def __torch_dispatch__(self, function, _, args=(), kwargs=None):
            launched.append(function.__name__)
            return function(*args, **kwargs or {})

    net, launched = Net(dtype), []
    detector = WeightOverwriteDetector(net)
    detector.reset(net.parameters())
    with Operations():
        for _ in range(12):
            detector.before_update()
            detector.after_update()
    assert launched == ["cat.default"] * 24 * (dtype is not torch.float32)
