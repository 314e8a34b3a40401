"""Every loop takes the same options, with the exceptions of the reference's table."""

import inspect
import os
import re
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import lightning as L
import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import lightning_slowmo
from lightning_slowmo import (
    Elastic,
    Engine,
    LocalSGD,
    Quantized,
    SimulatedStrategy,
    SlowMo,
    SlowMoCallback,
    SlowMoFabricStrategy,
    Workers,
    local_steps,
)
from lightning_slowmo.strategies.options import NAMES, REFUSED, Options
from tests.harness import busy, run_trainers
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import distance, numbers

REFERENCE = Path(__file__).parents[2] / "docs" / "reference.md"


def in_a_loop(*arguments, **options):
    model = torch.nn.Linear(2, 1)
    with local_steps(model, torch.optim.SGD(model.parameters(), 0.1), *arguments, **options):
        pass


LOOPS = {name: getattr(lightning_slowmo, name) for name in REFUSED}
LOOPS |= {"local_steps": in_a_loop, "SimulatedStrategy": partial(SimulatedStrategy, workers=2)}


@cache
def refused_by_the_manual():
    section = REFERENCE.read_text().partition("### Exceptions")[2].partition("\n#")[0]
    rows = [line.split("|")[1:3] for line in section.splitlines() if line.startswith("| `")]
    names = partial(re.findall, r"`(\w+)`")
    return {(loop, option) for loops, options in rows for loop in names(loops) for option in names(options)}


def test_the_manual_lists_the_exceptions_of_the_code():
    assert refused_by_the_manual() == {(loop, option) for loop in REFUSED for option in REFUSED[loop]}


@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_takes_an_option_unless_the_manual_says_why_not(loop):
    for option in NAMES:
        given = {option: getattr(Options, option)}
        if (loop, option) in refused_by_the_manual():
            with pytest.raises(TypeError, match=f"{loop} does not take {option}, because"):
                LOOPS[loop](**given)
        else:
            LOOPS[loop](**given)


@pytest.mark.parametrize("loop", LOOPS)
def test_every_loop_checks_the_values_at_once(loop):
    wrong = {"sync_timeout": 0, "processes_per_worker": 0, "weight": -1, "elastic": "", "keep_vanished_checkpoints": -1}
    for option in wrong.keys() - REFUSED[loop].keys():
        with pytest.raises(ValueError, match=f"{option}.* must be"):
            LOOPS[loop](**{option: wrong[option]})


def test_the_engine_has_the_same_defaults():
    parameters = inspect.signature(Engine).parameters
    assert Options().of_engine == {name: parameters[name].default for name in parameters.keys() & NAMES}


@pytest.mark.parametrize("algorithm", ["quantized", Quantized(bits=8)])
@pytest.mark.parametrize("kind", ["Strategy", "FabricStrategy", "ModelParallelStrategy"])
def test_a_strategy_of_local_steps_names_the_class_that_runs_quantized(kind, algorithm):
    with pytest.raises(ValueError, match=rf"use Quantized{kind}\(\)"):
        LOOPS[f"SlowMo{kind}"](algorithm)


@pytest.mark.parametrize(
    "option", [{"sync_timeout": 60}, {"processes_per_worker": 2}, {"elastic": Elastic("localhost:1")}]
)
def test_local_steps_refuses_what_given_workers_determine(option):
    with pytest.raises(TypeError, match="beside workers"):
        in_a_loop("slowmo", Workers(), **option)


# On four processes ----------------------------------------------------------------------------------------------------


def backward(model, rank, step=0):
    x, labels = torch.randn(2, 4, 64, generator=torch.Generator().manual_seed(100 * rank + step))
    model.zero_grad()
    model(x, labels)["loss"].backward()


def train(model, optimizer, rank):
    for step in range(7):
        backward(model, rank, step)
        optimizer.step()


def plain_loop(rank, workers=None, ddp=None, **options):
    """Return the weights, the limit of the waits, and a gradient of DDP after the context."""
    model = DistributedDataParallel(Network(), **ddp or {})
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with local_steps(model, optimizer, SlowMo(sync_every=3), workers, **options) as steps:
        train(model, optimizer, rank)
    for _ in range(3):
        backward(model, rank)
    return numbers(model), steps.engine.workers.timeout, model.module.layer.bias.grad.tolist()


def refusal(model):
    with (
        pytest.raises(ValueError, match="processes_per_worker") as error,
        local_steps(model, torch.optim.SGD(model.parameters()), processes_per_worker=2),
    ):
        pass
    return str(error.value)


def weighted_fabric(rank):
    strategy = SlowMoFabricStrategy(LocalSGD(sync_every=3), weight=float(rank == 1))
    fabric, network = L.Fabric(strategy=strategy, accelerator="cpu", devices=4), Network()
    fabric.launch()
    train(*fabric.setup(network, torch.optim.SGD(network.parameters(), 0.5)), rank)
    strategy.finish()
    return numbers(network)


def own_loops(rank):
    found, limit = {"Fabric": weighted_fabric(rank)}, 77 * busy()
    os.environ["GROUP_RANK"] = str(rank // 2)
    pairs = Workers.from_world(per_node=2)
    found["by hand"] = plain_loop(rank, pairs, {"process_group": pairs.node})
    found["singly"] = plain_loop(rank)
    found["number"] = plain_loop(rank, processes_per_worker=2, sync_timeout=limit)
    found["all"] = plain_loop(rank, ddp={"static_graph": True}, processes_per_worker="all")
    hooked = DistributedDataParallel(Network())
    hooked.register_comm_hook(None, fp16_compress_hook)
    return found | {"limit": timedelta(seconds=limit), "refusals": [refusal(Network()), refusal(hooked)]}


@cache
def four_ranks():
    return run_trainers(4, own_loops)


@pytest.mark.processes
@pytest.mark.parametrize("name", ["number", "all"])
def test_local_steps_confines_ddp_to_a_worker_until_its_end(name):
    for found in four_ranks():
        assert found[name][0] == found["by hand"][0] != found["singly"][0]
        assert found[name][2] == four_ranks()[0][name][2]


@pytest.mark.processes
def test_local_steps_takes_a_timeout_and_refuses_models_that_it_cannot_confine():
    found = four_ranks()[0]
    assert (found["number"][1], found["all"][1]) == (found["limit"], timedelta(minutes=30))
    assert "wrap each model" in found["refusals"][0]
    assert "remove DDP's communication hook" in found["refusals"][1]


@pytest.mark.processes
def test_fabric_weights_the_average():
    alone = Network()
    train(alone, torch.optim.SGD(alone.parameters(), 0.5), rank=1)
    assert all(distance(found["Fabric"], numbers(alone)) < 1e-6 for found in four_ranks())


def with_the_callback(rank, folder):
    """Return the weights after the first step and at the end, and those of a resumed run."""
    import transformers

    class Notes(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            seen.append(numbers(model))
            control.should_save = state.global_step == 4

    seen, ends, limit = [], [], 77 * busy()
    for checkpoint in (None, f"{folder}/checkpoint-4"):
        callback = SlowMoCallback(SlowMo(sync_every=3), processes_per_worker=2, sync_timeout=limit)
        fitting = trainer_of(Network(), folder, callback, Notes(), max_steps=8, per_device_train_batch_size=2)
        fitting.train(resume_from_checkpoint=checkpoint)
        ends.append(numbers(fitting.model))
    assert callback.engine.workers.timeout == timedelta(seconds=limit)
    assert fitting.model_wrapped.process_group.size() == 4
    return seen[0], *ends


@needs_transformers
@pytest.mark.processes
def test_the_callback_forms_workers_of_several_processes_and_resumes_exactly():
    with TemporaryDirectory() as folder:
        first, ends, resumed = zip(*run_trainers(4, with_the_callback, folder), strict=True)
    assert first[0] == first[1] != first[2] == first[3]
    assert ends == resumed == (ends[0],) * 4
