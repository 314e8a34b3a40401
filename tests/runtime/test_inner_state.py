"""Optimizers of every kind under an outer loop: what is reset, maintained, averaged, and saved."""

import copy
from functools import partial

import pytest
import torch

from lightning_slowmo import Engine, SlowMo, Workers
from lightning_slowmo.runtime.base import learning_rates
from lightning_slowmo.runtime.inner_state import average_state
from tests.algorithms.optimizers import ALL, OTHERS, TORCHS, parameters, take_step
from tests.on_workers import taking_turns

EVERY = 3


class Run:
    """An optimizer under SlowMo, towards noisy targets that differ by worker."""

    def __init__(self, name, algorithm, workers=None):
        self.workers = workers or Workers()
        self.parameters = parameters(name)
        self.optimizer = ALL[name](self.parameters)
        self.engine = Engine(algorithm, [self.optimizer], self.workers)
        self.steps = 0

    def steps_to(self, steps):
        while self.steps < steps:
            generator = torch.Generator().manual_seed(100 * self.workers.rank + self.steps)
            targets = [3 + torch.randn(p.shape, generator=generator) for p in self.parameters]
            self.engine.after_backward()
            take_step(self.optimizer, self.parameters, targets)
            self.engine.after_step()
            self.steps += 1
        return self

    def values(self):
        return [p.detach().clone() for p in self.parameters]

    def buffers(self):
        """The optimizer's own buffers of the parameters' shapes, by parameter and name."""
        return {
            (index, name): value.clone()
            for index, p in enumerate(self.parameters)
            for name, value in self.optimizer.state[p].items()
            if isinstance(value, torch.Tensor) and value.shape == p.shape and name != "step"
        }

    def saved(self):
        state = self.optimizer.state_dict(), self.engine.shared_state(), self.engine.local_state(), self.values()
        return copy.deepcopy(state)

    def load(self, saved):
        optimizer, shared, local, values = saved
        with torch.no_grad():
            for parameter, value in zip(self.parameters, values, strict=True):
                parameter.copy_(value)
        self.optimizer.load_state_dict(optimizer)
        self.engine.load_state(shared)
        self.engine.load_state(local)


def far(run):
    return sum(float((p.detach() - 3).square().sum()) for p in run.parameters)


def flat(tensors):
    return [float(x) for tensor in tensors for x in tensor.double().ravel()]


def test_every_optimizer_of_torch_is_tested():
    named = {name.split()[0] for name in TORCHS}
    assert {"SGD", "Adam", "RMSprop", "Rprop", "ASGD", "Adafactor", "LBFGS", "Muon", "SparseAdam"} <= named
    assert {"SGD fused", "Adam fused", "Adam foreach", "SGD tensor lr"} <= set(TORCHS)


@pytest.mark.parametrize("treatment", ["auto", "reset", "maintain", "average"])
@pytest.mark.parametrize("name", TORCHS)
def test_every_optimizer_trains_under_slow_momentum_and_resumes_bit_exactly(name, treatment):
    algorithm = SlowMo(sync_every=EVERY, inner_buffers=treatment)
    run = Run(name, algorithm)
    before = far(run)
    saved = run.steps_to(EVERY + 2).saved()
    run.steps_to(3 * EVERY + 1)
    assert run.engine.total.count == 3
    assert far(run) < before
    resumed = Run(name, algorithm)
    resumed.load(saved)
    resumed.steps = EVERY + 2
    resumed.steps_to(3 * EVERY + 1)
    assert flat(run.values()) == flat(resumed.values())


@pytest.mark.parametrize("name", OTHERS)
def test_optimizers_of_other_packages_train_under_slow_momentum(name):
    run = Run(name, SlowMo(sync_every=EVERY))
    before = far(run)
    assert far(run.steps_to(3 * EVERY + 1)) < before


@taking_turns(2)
def test_parameters_are_equal_after_a_sync_and_buffers_stay_unless_they_are_averaged(workers):
    for name in TORCHS.keys() - {"LBFGS"}:
        for treatment in ("maintain", "average"):
            run = Run(name, SlowMo(sync_every=EVERY, inner_buffers=treatment), workers).steps_to(EVERY)
            rows = workers.gather_objects(flat(run.values()))
            assert rows[0] == rows[1], name
            rows = workers.gather_objects(flat(run.buffers().values()))
            assert rows[0], name
            alike = treatment == "average" or name.startswith("ASGD")  # whose buffers are an average of the weights
            assert (rows[0] == rows[1]) == alike, name


@pytest.mark.parametrize("name", TORCHS)
def test_auto_resets_momentum_alone_and_maintains_what_adapts_step_sizes(name):
    before = Run(name, SlowMo(sync_every=100)).steps_to(EVERY).buffers()
    after = Run(name, SlowMo(sync_every=EVERY)).steps_to(EVERY).buffers()
    if name.split()[0] in ("SGD", "Muon"):
        assert before
        assert not any(value.any() for value in after.values())
    else:
        assert after.keys() == before.keys()
        assert all(torch.equal(value, before[key]) for key, value in after.items())


@pytest.mark.parametrize(
    "optimizer",
    [
        partial(torch.optim.SGD, lr=0.1, momentum=0.9, dampening=0.5),
        partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True),
        torch.optim.Adam,
        partial(torch.optim.Adagrad, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.5),
        torch.optim.RMSprop,
    ],
)
def test_a_reset_optimizer_steps_like_a_fresh_one(optimizer):
    used, fresh = (torch.nn.Parameter(torch.ones(3, dtype=torch.float64)) for _ in range(2))
    optimizers = optimizer([used]), optimizer([fresh])
    engine = Engine(SlowMo(sync_every=5, slow_momentum=0.0, inner_buffers="reset"), [optimizers[0]], Workers())
    for step in range(5):
        used.grad = torch.full_like(used, 1.0 + step)
        engine.after_backward()
        optimizers[0].step()
        engine.after_step()
    with torch.no_grad():
        used.fill_(1.0)
    for step in range(3):
        used.grad, fresh.grad = (torch.full_like(used, 2.0 - step) for _ in range(2))
        for each in optimizers:
            each.step()
        assert torch.equal(used, fresh)


def test_a_rate_may_be_none_a_tensor_or_absent():
    optimizer = torch.optim.SGD([{"params": [p]} for p in parameters("SGD")], lr=0.1)
    for group, rate in zip(optimizer.param_groups, (None, torch.tensor([0.25]), 0.5), strict=True):
        group["lr"] = rate
    SlowMo().bind(optimizer, Workers())
    assert learning_rates(optimizer) == [1.0, 0.25, 0.5]
    del optimizer.param_groups[2]["lr"]
    assert learning_rates(optimizer) == [1.0, 0.25, 1.0]


@taking_turns(2)
def test_the_step_of_adam_stays_on_its_own_device(workers):
    """For a parameter without dimensions it looks like a buffer; if that is on a GPU, it cannot be sent with them."""
    parameter = torch.nn.Parameter(torch.zeros((), device="meta"))
    optimizer = torch.optim.Adam([parameter])
    optimizer.state[parameter]["step"] = torch.tensor(float(workers.rank))
    average_state(workers, optimizer, [[parameter]])
    assert optimizer.state[parameter]["step"] == workers.rank
