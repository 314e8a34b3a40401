"""A process can fork after a fit: the Trainer holds nothing of the GPU, and a notebook has not initialized CUDA."""

import gc
from contextlib import nullcontext
from types import FunctionType, ModuleType
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback

from benchmarks.emulated_gpu.device import CARD, OnCard, Pretend, PretendAccelerator
from lightning_slowmo import SimulatedStrategy, SlowMoStrategy, Workers, local_steps, together
from tests.algorithms.presets import configured
from tests.strategies.models import TAKE_ADAM, Regression, data, trainer

NAMES = "slowmo", "lean", "slowmo_osgp", "qprsgd", "squarm_sgd", "apmsqueeze"


def held_by(owner, kind):
    """Return the objects of a type that can be reached from an owner, other than through modules and classes."""
    seen, unvisited = {id(owner): owner}, [owner]
    while unvisited:
        each = unvisited.pop()
        if not isinstance(each, (type, ModuleType, torch.Tensor)):
            parts = each.__closure__ or () if isinstance(each, FunctionType) else gc.get_referents(each)
            new = {id(part): part for part in parts if id(part) not in seen}
            seen |= new
            unvisited += new.values()
    return [each for each in seen.values() if type(each) is kind]


def fail_at_step_9(fitting, *_):
    if fitting.global_step == 9:
        raise ArithmeticError


@pytest.mark.parametrize("fails", [False, True], ids=["finished", "failed"])
@pytest.mark.parametrize("name", NAMES)
def test_a_trainer_holds_no_event_after_any_fit_and_no_tensor_of_the_gpu_after_a_finished_one(name, fails):
    options = {"callbacks": LambdaCallback(on_train_batch_end=fail_at_step_9)} if fails else {}
    fitting = trainer(1, SimulatedStrategy(configured(name), 2), accelerator=PretendAccelerator(), **options)
    with Pretend():
        with pytest.raises(ArithmeticError) if fails else nullcontext():
            fitting.fit(Regression(adam=name in TAKE_ADAM, batch_norm=True), data(0, examples=40))
        assert fitting.strategy.report.count > 0
        assert not held_by(fitting, torch.cuda.Event)
    if not fails:  # moving a module from the emulated GPU replaces its parameters, so the optimizer has the old ones
        assert not [x for x in held_by(fitting, OnCard) if not isinstance(x, torch.nn.Parameter)]


@pytest.mark.parametrize("name", ["lean", "slowmo_osgp"])
def test_a_finished_plain_loop_holds_no_event(name):
    def loop(workers):
        model = torch.nn.Linear(3, 1).to(CARD)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with local_steps(model, optimizer, configured(name), workers) as steps:
            for _ in range(14):
                model(torch.ones(3, device=CARD) + workers.rank).square().sum().backward()
                optimizer.step()
        return steps

    with Pretend():
        finished = together(Workers.simulated(2), loop)
        assert finished[0].engine.total.count > 0
        assert not held_by(finished, torch.cuda.Event)


def test_a_barrier_without_a_process_group_does_not_initialize_cuda():
    """A notebook's own process meets it in ``save_checkpoint``."""
    fitting = trainer(2, SlowMoStrategy(start_method="fork"), accelerator=PretendAccelerator())
    assert fitting.strategy.root_device == CARD
    with patch("torch.cuda._lazy_init", side_effect=AssertionError("CUDA is initialized")):
        fitting.strategy.barrier()
