"""Only trained parameters get an outer step, and an overwrite restarts only the tensor that it concerns."""

import warnings

import pytest
import torch
from torch import nn

from lightning_slowmo import DiLoCo, Engine, Lean, NoLoCo, SlowMo, SQuARM, Threshold, TopK, Uniform
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from tests.on_workers import simulate, taking_turns

ALGORITHMS = {
    "lean": Lean(),
    "slowmo": SlowMo(sync_every=4),
    "streaming diloco": DiLoCo(4, 0.7, 0.5, compressor=Uniform(), overlap=1, fragments=2),
    "noloco": NoLoCo(4),
    "squarm": SQuARM(sync_every=4, compressor=TopK(0.1), trigger=Threshold()),
}


def train(workers, algorithm, hook, steps=30, gradients=("large", "small")):
    """Train two parameters beside a third, and call ``hook(step, parameters)`` after each step."""
    shapes = {"large": (64, 64), "small": (2, 3), "other": (4, 4)}
    parameters = nn.ParameterDict({name: torch.ones(shape) for name, shape in shapes.items()})
    optimizer, noise = torch.optim.SGD(parameters.values(), 0.01), torch.Generator().manual_seed(workers.rank)
    engine = Engine(algorithm, [optimizer], workers, parameters)
    for step in range(1, steps + 1):
        for name in gradients:
            parameters[name].grad = torch.randn(shapes[name], generator=noise)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        hook(step, parameters)
    return engine, parameters


@taking_turns(2, each=[*ALGORITHMS])
def test_a_parameter_without_gradients_stays_local_and_ends_as_worker_0s(workers, case):
    def move(step, parameters):
        parameters["other"].data.add_(0.25 * workers.rank)

    engine, parameters = train(workers, ALGORITHMS[case], move)
    assert (parameters["other"] == 1 + 7.5 * workers.rank).all()
    engine.finish()
    assert (parameters["other"] == 1).all()


@taking_turns(2, each=["lean", "slowmo"])
def test_a_parameter_that_one_worker_steps_late_is_synced_from_then_on(workers, case):
    def step_once(step, parameters):
        parameters["other"].grad = torch.full((4, 4), 100.0) if (step, workers.rank) == (10, 1) else None

    _, parameters = train(workers, ALGORITHMS[case], step_once)
    assert parameters["other"].max() < 0.8
    assert len(set(workers.gather_objects(float(parameters["other"].detach().sum())))) == 1


@taking_turns(2)
def test_an_optimizer_that_steps_without_gradients_is_synced(workers):
    def move(step, parameters):
        parameters["small"].data.add_(0.001 * workers.rank * (step < 4))

    _, parameters = train(workers, SlowMo(sync_every=4), move, steps=4, gradients=())
    assert parameters["small"].detach() == pytest.approx(torch.full((2, 3), 1.0015))


@pytest.mark.parametrize("ranks", [(0, 1), (1,)], ids=["on all workers", "on one"])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_an_overwrite_restarts_only_that_tensor(name, ranks):
    def run(workers, value):
        def overwrite(step, parameters):
            if step == 9 and value and workers.rank in ranks:
                parameters["small"].data.fill_(value)

        engine, parameters = train(workers, ALGORITHMS[name], overwrite)
        return engine.total.bytes_sent, parameters["large"].detach(), parameters["small"].detach()

    (sent, large, _), (more, other, small) = (simulate(2, lambda w, v=v: run(w, v), largest=1)[0] for v in (0, 51))
    assert torch.equal(large, other)
    control = 2 * 88 + 16 if name in ("noloco", "squarm") else 0  # gossip has these messages only on demand
    assert more - sent < 100 + control
    assert small == pytest.approx(torch.full((2, 3), 51.0 if len(ranks) == 2 else 26.0), abs=0.3)


@pytest.mark.parametrize(("overwrites", "warns"), [(3, False), (5, True)])
def test_a_tensor_that_keeps_being_overwritten_is_named_once(overwrites, warns):
    def overwrite(step, parameters):
        if step % 4 == 1 and step < 4 * overwrites:
            parameters["small"].data.fill_(10.0**step)  # each time far more than before

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate(2, lambda workers: train(workers, ALGORITHMS["slowmo"], overwrite))
    messages = [str(warning.message)[:29] for warning in caught if warning.category is DivergenceWarning]
    assert messages == ["small keeps being overwritten"] * 2 * warns


@pytest.mark.parametrize("inner_buffers", ["auto", "reset"])
def test_fused_sgd_has_no_uninitialized_momentum_after_a_step_that_a_scaler_skips(inner_buffers):
    def run(workers):
        p = nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([p], 0.1, momentum=0.9, fused=True)
        engine = Engine(SlowMo(sync_every=2, inner_buffers=inner_buffers), [optimizer], workers)
        for step in range(6):
            p.grad, optimizer.found_inf = p.detach() + workers.rank, torch.tensor(float(step == 2))
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return p

    torch.use_deterministic_algorithms(True)  # fills new memory with NaN
    try:
        assert simulate(2, run)[0].isfinite().all()
    finally:
        torch.use_deterministic_algorithms(False)
