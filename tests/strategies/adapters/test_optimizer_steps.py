"""Each step counts once, through whichever wrappers an optimizer is stepped."""

import weakref
from contextlib import suppress
from functools import cache, partial

import pytest
import torch
from lightning.fabric import Fabric
from torch.optim import SGD, Optimizer

from lightning_slowmo import AllReduce, Lean, SimulatedStrategy, SlowMo, SlowMoFabricStrategy, Stages, local_steps
from tests.harness import run_trainers
from tests.on_workers import simulate
from tests.strategies.models import Regression, data, numbers, trainer

RATE, BATCHES = 0.05, 8
ALGORITHMS = {"slowmo": SlowMo(sync_every=3), "lean": Lean(Stages({0: 4})), "allreduce": AllReduce()}


class Wrapper(Optimizer):
    """Steps the optimizer inside it: in ``step``, or as SAM does in ``second_step``."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    def step(self, closure=None):
        return self.inner.step(closure)

    def second_step(self):
        self.inner.step()


class Unhooked(Wrapper):
    """Has registries for hooks, but a ``step`` that runs none, as timm's Lookahead."""

    def _patch_step_function(self):
        pass

    def step(self, closure=None):
        return self.inner.step(closure)


class Subclass(SGD):
    def step(self, closure=None):
        return super().step(closure)


class Container(SGD):
    """Has an optimizer for each parameter."""

    def __init__(self, parameters):
        super().__init__([{"params": [p]} for p in parameters], RATE)
        self.parts = [SGD([group], RATE) for group in self.param_groups]

    def step_parts(self):
        for part in self.parts:
            part.step()


class InBackward(Container):
    """Steps each part in the backward pass, so that nothing is left for its own ``step``."""

    def __init__(self, parameters):
        super().__init__(parameters)
        for part in self.parts:
            (p,) = part.param_groups[0]["params"]
            p.register_post_accumulate_grad_hook(lambda _, part=part: part.step())

    def step(self, closure=None):
        pass


def sgd(parameters):
    return SGD(parameters, RATE)


def wrapped(parameters, kind=Wrapper):
    return kind(sgd(parameters))


def subclassed(parameters):
    sgd([torch.zeros(1)])  # torch hooks the step of a class when it is first instantiated
    return Subclass(parameters, RATE)


def step(optimizer, _):
    optimizer.step()


def step_inner(optimizer, _):
    optimizer.second_step()


def step_in_turns(optimizer, index):
    (step if index % 3 else step_inner)(optimizer, index)


def step_after_a_failure(optimizer, index):
    if index == 1:
        with suppress(ZeroDivisionError):
            optimizer.step(lambda: 1 / 0)
    step_in_turns(optimizer, index)


WAYS = {
    "own step": (wrapped, step),
    "inner step": (wrapped, step_inner),
    "both in turns": (wrapped, step_in_turns),
    "two wrappers": (lambda parameters: Wrapper(wrapped(parameters)), step_inner),
    "unhooked wrapper": (partial(wrapped, kind=Unhooked), step),
    "subclass": (subclassed, step),
    "parts": (Container, lambda optimizer, _: optimizer.step_parts()),
}
"""Ways to take the steps of plain SGD: how the optimizer is built, and how it is stepped in a batch."""


def run_batches(rank, model, optimizer, take_step, backward=torch.Tensor.backward):
    for index, (inputs, targets) in enumerate(data(rank)):
        model.zero_grad()
        backward((model(inputs) - targets).square().mean())
        take_step(optimizer, index)


@cache
def train_plainly(algorithm, build, take_step):
    def train(workers):
        model = Regression().net
        optimizer = build(model.parameters())
        with local_steps(model, optimizer, ALGORITHMS[algorithm], workers) as steps:
            run_batches(workers.rank, model, optimizer, take_step)
        assert not any(each._optimizer_step_pre_hooks for each in (optimizer, getattr(optimizer, "inner", optimizer)))
        return steps.engine.replica.steps, steps.report.count, numbers(model)

    return simulate(2, train)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("way", WAYS)
def test_a_plain_loop_trains_as_with_the_bare_optimizer(way, algorithm):
    assert train_plainly(algorithm, *WAYS[way]) == train_plainly(algorithm, sgd, step)


def test_steps_are_still_counted_after_one_has_raised_an_exception():
    assert train_plainly("slowmo", wrapped, step_after_a_failure) == train_plainly("slowmo", sgd, step)


def test_a_compiled_step_of_a_wrapper_counts_once():
    def compiled(optimizer, _):
        torch.compile(optimizer.step, backend="eager")()

    model = Regression().net
    with local_steps(model, optimizer := wrapped(model.parameters())) as steps:
        run_batches(0, model, optimizer, compiled)
    assert steps.engine.replica.steps == BATCHES


def test_steps_in_the_backward_pass_belong_to_the_wrappers_own_step():
    assert [steps for steps, *_ in train_plainly("slowmo", InBackward, step)] == [BATCHES] * 2


def test_a_part_that_is_never_stepped_is_waited_for_only_once():
    results = train_plainly("slowmo", Container, lambda optimizer, _: optimizer.parts[0].step())
    assert [steps for steps, *_ in results] == [BATCHES - 1] * 2


def test_a_further_optimizer_of_the_same_parameters_counts_too():
    def step_twice(optimizer, _):
        SGD(optimizer.param_groups[0]["params"], 0.0).step()
        optimizer.step()

    twice, once = (train_plainly("slowmo", sgd, each)[0] for each in (step_twice, step))
    assert twice[0] == 2 * once[0]
    assert twice[1] >= 2 * once[1]


class StepsDirectly(Regression):
    def __init__(self, build, take_step):
        super().__init__()
        self.automatic_optimization, self.build, self.take_step = False, build, take_step

    def training_step(self, batch, index):
        self.zero_grad()
        self.manual_backward(self.loss(batch))
        self.take_step(self.optimizers(use_pl_optimizer=False), index)

    def configure_optimizers(self):
        return self.build(self.parameters())


@cache
def fit(build, take_step):
    module = StepsDirectly(build, take_step)
    fitting = trainer(1, SimulatedStrategy(ALGORITHMS["slowmo"], 2))
    fitting.fit(module, data(0))
    return fitting.strategy.engine.replica.steps, numbers(module)


@pytest.mark.parametrize("way", WAYS)
def test_the_trainer_trains_as_with_the_bare_optimizer(way):
    assert fit(*WAYS[way]) == fit(sgd, step)


def train_with_fabric(rank):
    results = []
    for build, take_step in [(sgd, step), *WAYS.values()]:
        fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(ALGORITHMS["slowmo"]))
        fabric.launch()
        model, optimizer = fabric.setup(net := Regression().net, build(net.parameters()))
        run_batches(rank, model, optimizer, take_step, fabric.backward)
        fabric.strategy.finish()
        results.append((fabric.strategy.report.count, numbers(net)))
    return results


@pytest.mark.processes
def test_fabric_trains_as_with_the_bare_optimizer():
    for expected, *others in run_trainers(2, train_with_fabric):
        assert expected[0] == BATCHES // 3
        assert others == [expected] * len(WAYS)


def test_an_optimizer_with_a_dead_weak_proxy_among_its_attributes_has_its_steps_counted():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer.owner = weakref.proxy(torch.nn.Identity())
    with local_steps(model, optimizer, "local_sgd") as steps:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    assert steps.engine.replica.steps == 1
