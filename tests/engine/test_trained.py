"""What has had a gradient is averaged, whatever ``requires_grad`` says, and nothing else is mixed."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam

from lightning_slowmo import APMSqueeze, Engine, Lean, LocalSGD, PostLocal, SketchedSGD, SlowMo, Workers, local_steps
from lightning_slowmo.presets import SIMULATED
from tests.engine.small_loop import equal
from tests.on_workers import simulate, taking_turns
from tests.pairwise import each_value

pytestmark = pytest.mark.core

ALGORITHMS = {
    **{name: SIMULATED[name] for name in ("lean", "sgp", "osgp", "slowmo_sgp", "allreduce", "quantized")},
    "slowmo": SlowMo(sync_every=4),
    "post-local": LocalSGD(PostLocal(3, 4)),
    "sketched": SketchedSGD(),
    "apmsqueeze": APMSqueeze(warmup_steps=4),
}


def optimizer_for(name, parameters):
    return Adam(parameters, 0.01, weight_decay=0.0) if name == "apmsqueeze" else SGD(parameters, 0.05)


def batches(workers, count):
    return torch.randn(count, 8, 4, generator=torch.Generator().manual_seed(workers.rank))


def step(model, optimizer, x, *arguments):
    optimizer.zero_grad()
    (model(x, *arguments) - x.sin()).square().mean().backward()
    optimizer.step()


class Adapters(nn.Module):
    """Freezes all adapters but the active one, as PEFT does."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.adapters = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))

    def forward(self, x, task):
        self.adapters.requires_grad_(False)
        return self.adapters[task].requires_grad_()(x)


def trained_adapters(workers, algorithm, name, task_at):
    model = Adapters()
    optimizer = optimizer_for(name, model.parameters())
    with local_steps(model, optimizer, algorithm, workers) as loop:
        for index, x in enumerate(batches(workers, 26)):
            step(model, optimizer, x, task_at(index))
            if index == 9:
                with loop.consensus():
                    assert all(equal(workers, p) for p in model.parameters())
    return model


@taking_turns(2, each=[name for name in ALGORITHMS if name != "quantized"])
def test_workers_that_draw_other_adapters_end_equal_and_with_both_trained(workers, case):
    draws = torch.randint(2, (26,), generator=torch.Generator().manual_seed(workers.rank)).tolist()
    model = trained_adapters(workers, ALGORITHMS[case], case, lambda index: draws[index] if index else workers.rank)
    for p, first in zip(model.parameters(), Adapters().parameters(), strict=True):
        assert equal(workers, p)
        assert not torch.equal(p, first)


@taking_turns(2, each=["slowmo", "lean", "sgp", "slowmo_sgp"])
def test_freezing_the_inactive_adapter_changes_nothing(workers, case):
    class NeverFrozen(Adapters):
        def forward(self, x, task):
            return self.adapters[task](x)

    def train(model):
        optimizer = optimizer_for(case, model.parameters())
        with local_steps(model, optimizer, ALGORITHMS[case], workers):
            for index, x in enumerate(batches(workers, 26)):
                step(model, optimizer, x, (index + workers.rank) % 2)
        return [p.tolist() for p in model.parameters()]

    assert train(Adapters()) == train(NeverFrozen())


class WithCodebook(nn.Module):
    """Each forward pass after the start moves a parameter that no gradient reaches towards this worker's batch."""

    def __init__(self, size=4):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.codes = nn.Linear(4, 4), nn.Parameter(torch.zeros(size))
        self.expected, self.share = torch.zeros(size), 0.0

    def forward(self, x):
        for codes in (self.codes.data, self.expected):
            codes.lerp_(x.mean(), self.share)
        self.share = 0.5
        return self.net(x)


def with_bystanders(names):
    """Give each algorithm a parameter that it could take for a trained one, and one of the other two kinds."""
    cases = [*each_value(names, ["in the optimizer"]), *each_value(names, ["frozen", "in no optimizer"])]
    return pytest.mark.parametrize(("name", "kind"), cases)


@with_bystanders([name for name in ALGORITHMS if name != "quantized"])
def test_a_parameter_without_gradients_takes_worker_0s_values_wherever_the_model_leaves_the_loop(name, kind):
    def train(workers):
        model = WithCodebook()
        model.codes.requires_grad_(kind != "frozen")
        optimizer = optimizer_for(name, (model.net if kind == "in no optimizer" else model).parameters())
        with local_steps(model, optimizer, ALGORITHMS[name], workers) as loop:
            for index, x in enumerate(batches(workers, 14)):
                step(model, optimizer, x)
                if index in (1, 9):  # before the first sync, and after it
                    own, first = model.codes.tolist(), workers.gather_objects(model.expected.tolist())[0]
                    with loop.consensus():
                        assert model.codes.tolist() == first
                    assert model.codes.tolist() == own == model.expected.tolist()
        return model.codes.tolist(), model.expected.tolist()

    (first, expected), (second, other) = simulate(2, train)
    assert first == second == expected != other


@with_bystanders(["slowmo", "lean", "sgp", "slowmo_sgp", "allreduce", "sketched"])
def test_a_parameter_without_gradients_costs_no_bytes(name, kind):
    def sent(workers, size):
        model = WithCodebook(size)
        model.codes.requires_grad_(kind != "frozen")
        optimizer = optimizer_for(name, (model.net if kind == "in no optimizer" else model).parameters())
        with local_steps(model, optimizer, ALGORITHMS[name], workers) as loop:
            for x in batches(workers, 25):
                step(model, optimizer, x)
            return loop.report.bytes_sent

    assert simulate(2, lambda workers: sent(workers, 4)) == simulate(2, lambda workers: sent(workers, 10_000))


@taking_turns(2, 3, each=[LocalSGD(4), SlowMo(sync_every=4), Lean(), SIMULATED["sgp"]])
def test_a_frozen_layer_leaves_the_syncs_equal_and_returns_with_its_first_gradient(workers, case):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    with local_steps(model, optimizer := SGD(model.parameters(), 0.05), case, workers) as loop:
        for index, x in enumerate(batches(workers, 100)):
            model[0].requires_grad_(not 6 <= index < 80)
            step(model, optimizer, x)
            if index == 60:
                frozen = model[0].weight.clone()
            elif index == 79:
                assert equal(workers, frozen)
                assert torch.equal(model[0].weight, frozen)
                assert loop.engine.replica.parameters() == [*model[1].parameters()]
        assert loop.engine.replica.parameters() == [*model.parameters()]


@taking_turns(2, each=["in the optimizer", "in no optimizer"])
def test_a_parameter_that_one_worker_updates_by_hand_from_its_gradient_is_averaged(workers, case):
    model = WithCodebook()
    model.forward = lambda x: model.net(x) + (model.codes if workers.rank else 0)
    optimizer = SGD((model.net if case == "in no optimizer" else model).parameters(), 0.05)
    with local_steps(model, optimizer, LocalSGD(4), workers) as loop:
        for x in batches(workers, 12):
            optimizer.zero_grad()
            (model(x) - 1).square().mean().backward()
            if workers.rank:
                model.codes.data -= 0.1 * model.codes.grad
                model.codes.grad = None
            optimizer.step()
        loop.engine.before_batch()
        assert model.codes.all()
        torch.testing.assert_close(*workers.gather_objects(model.codes.data))
    assert not model.codes._post_accumulate_grad_hooks


@taking_turns(2)
def test_a_resume_remembers_a_gradient_from_before_the_adapter_was_frozen(workers):
    def build():
        model = Adapters()
        optimizer = SGD(model.parameters(), 0.05)
        return model, optimizer, Engine(SlowMo(sync_every=4), [optimizer], workers, model)

    def train(model, optimizer, engine, steps):
        for index in steps:
            step(model, optimizer, batches(workers, 12)[index], int(index not in (0, 4)))
            engine.after_step()
        return [p.tolist() for p in model.parameters()]

    first, resumed = build(), build()
    train(*first, range(6))
    resumed[0].load_state_dict(first[0].state_dict())
    for state in deepcopy((first[2].shared_state(), first[2].local_state())):
        resumed[2].load_state(state)
    assert train(*resumed, range(6, 12)) == train(*first, range(6, 12))


def test_reading_the_state_hooks_no_parameter_and_records_no_gradient():
    model = nn.Linear(4, 4)
    model.bias.requires_grad_(False)
    engine = Engine(LocalSGD(2), [SGD([model.weight])], Workers(), model)
    model.bias.requires_grad_()
    assert "unowned" not in engine.local_state()
    assert not model.bias._post_accumulate_grad_hooks
    model.bias.grad = torch.ones(4)
    assert engine.local_state()["unowned"] == ["bias"]
    model.bias.grad = None
    assert not engine.replica.trained.unowned()
