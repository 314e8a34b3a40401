"""What the engine does for a custom loop that calls it directly."""

import pytest
import torch

from lightning_slowmo import Engine, SlowMo
from tests.engine.small_loop import equal
from tests.on_workers import taking_turns

pytestmark = pytest.mark.core


def engine_of(parameter, workers, **options):
    optimizer = torch.optim.SGD([parameter], 0.1)
    return Engine(SlowMo(sync_every=2, slow_lr=2.0), [optimizer], workers, **options)


def take_step(engine, parameter, gradient):
    parameter.grad = torch.full_like(parameter, gradient)
    engine.after_backward()
    engine.runtimes[0].optimizer.step()
    engine.after_step()


@taking_turns(2)
def test_workers_with_different_initial_weights_start_from_those_of_worker_0(workers):
    parameter = torch.nn.Parameter(torch.full((3,), 1.0 + workers.rank))
    take_step(engine_of(parameter, workers), parameter, gradient=0.0)
    assert parameter.tolist() == [1.0] * 3


@taking_turns(2)
def test_a_deferred_outer_step_is_applied_before_a_second_step_of_the_same_batch(workers):
    parameter = torch.nn.Parameter(torch.zeros(3))
    engine = engine_of(parameter, workers, defer_outer_step=True)
    for _ in range(2):
        take_step(engine, parameter, gradient=1.0 + workers.rank)
    assert parameter.tolist() == pytest.approx([-0.3] * 3)  # the plain average
    engine.before_step()
    assert parameter.tolist() == pytest.approx([-0.6] * 3)
    assert equal(workers, parameter)
