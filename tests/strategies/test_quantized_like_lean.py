"""A script written for ``slowmo`` or ``lean`` runs under ``quantized``, or its constructor names the right option."""

from datetime import timedelta
from functools import cache, partial
from tempfile import TemporaryDirectory

import lightning as L
import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import QuantizedFabricStrategy, QuantizedStrategy, SlowMoCallback, local_steps, pl
from tests.harness import run_trainers
from tests.strategies.command_line import cli
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import Module, Network, digest, images, loader

NAMES, EPOCHS = ("slowmo", "lean", "quantized"), 3


class Exports(Module):
    def on_train_epoch_end(self):
        with self.trainer.strategy.consensus():
            self.exported = digest(self)


def with_trainer(name, rank):
    module, fitting = Exports(), trainer(2, name, max_epochs=EPOCHS)
    fitting.fit(module, loader(rank))
    return module.exported, fitting.strategy.report


def train_epoch(model, optimizer, rank):
    for batch in images(rank):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()


def train(steps, model, optimizer, rank):
    """Make every call that the manual teaches for a custom loop."""
    for epoch in range(EPOCHS):
        steps.set_epoch(epoch)
        train_epoch(model, optimizer, rank)
    with steps.consensus():
        exported = digest(model)
    steps.load_averaged_model()
    steps.finish()
    return exported, steps.report


def launched(name):
    fabric = L.Fabric(strategy=name, accelerator="cpu", devices=2)
    fabric.launch()
    return fabric


def set_up(fabric):
    network = Network()
    model, optimizer = fabric.setup(network, torch.optim.SGD(network.parameters(), 0.02))
    return {"model": model, "optimizer": optimizer}


def with_fabric(name, rank):
    fabric = launched(name)
    return train(fabric.strategy, **set_up(fabric), rank=rank)


def with_local_steps(name, rank):
    model = DistributedDataParallel(Network())
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    with local_steps(model, optimizer, name) as steps:
        return train(steps, model, optimizer, rank)


def with_new_objects_in_each_epoch(rank, path):
    fabric = launched("quantized")
    for epoch in range(EPOCHS):
        state = set_up(fabric)
        if epoch:
            fabric.load(path, state)
        train_epoch(**state, rank=rank)
        fabric.save(path, state)
    return digest(state["model"])


def errors_in_and_after_contexts(rank):
    model, errors = DistributedDataParallel(Network()), []
    optimizer = torch.optim.SGD(model.parameters())

    def gradient():
        model.zero_grad()
        model(images(rank)[0]).backward()
        return model.module.hidden.weight.grad

    exact = gradient()
    for bits in (4, 8):
        with local_steps(model, optimizer, "quantized", bits=bits, node=rank):
            errors.append(float((gradient() - exact).norm()))
        errors.append(float((gradient() - exact).norm()))
    with pytest.raises(ValueError, match="wrap it in Distributed"), local_steps(Network(), optimizer, "quantized"):
        pass
    return errors


LOOPS = with_trainer, with_fabric, with_local_steps


def scenarios(rank, folder):
    found = {(loop, name): loop(name, rank) for loop in LOOPS for name in NAMES}
    found["resumed"] = with_new_objects_in_each_epoch(rank, f"{folder}/state.ckpt")
    return found | {"errors": errors_in_and_after_contexts(rank)}


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, scenarios, folder)


@pytest.mark.processes
@pytest.mark.parametrize("loop", LOOPS)
def test_one_script_exports_equal_models_and_reports_under_each_name(loop):
    first, second = two_ranks()
    for name in NAMES:
        assert first[loop, name][0] == second[loop, name][0] != digest(Network())
    report = first[loop, "quantized"][1]
    assert report.count == 4 * EPOCHS
    assert report.bytes_sent == pytest.approx(first[with_trainer, "quantized"][1].bytes_sent, rel=0.01)


@pytest.mark.processes
def test_fabric_resumes_exactly_into_a_model_that_it_sets_up_later():
    for found in two_ranks():
        assert found["resumed"] == found[with_fabric, "quantized"][0] == found[with_local_steps, "quantized"][0]


@pytest.mark.processes
def test_ddp_is_exact_again_after_the_context_and_can_enter_another():
    four, between, eight, after = two_ranks()[0]["errors"]
    assert four / eight == pytest.approx(127 / 7, rel=0.2)
    assert between == after == 0


@pytest.mark.parametrize(
    "make", [QuantizedStrategy, pl.QuantizedStrategy, QuantizedFabricStrategy, partial(SlowMoCallback, "quantized")]
)
@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("bit", "Did you mean bits"),
        ("nodes", "Did you mean node"),
        ("processes_per_worker", "pass node="),
        ("sync_timeout", "as timeout="),
        ("sync_every", "belongs to other strategies"),
        ("on_nonfinite", "belongs to other strategies"),
        ("device_ids", "where the model is wrapped"),
    ],
)
def test_a_wrong_option_fails_in_the_constructor_with_the_right_one(make, option, advice, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(TypeError, match=f"unexpected argument {option}=8.*{advice}"):
        make(**{option: 8})


def test_a_node_that_processes_cannot_compare_is_refused():
    with pytest.raises(ValueError, match="node must be the name or the number"):
        QuantizedStrategy(node=lambda rank: rank // 8)


def test_a_further_base_keeps_its_options_and_a_timeout_may_be_in_seconds():
    class Labelled(DDPStrategy):
        def __init__(self, label, **options):
            super().__init__(**options)
            self.label = label

    class Both(QuantizedStrategy, Labelled):
        pass

    strategy = Both(label="a", timeout=90)
    assert (strategy.label, strategy._timeout) == ("a", timedelta(seconds=90))


def test_the_command_line_takes_the_node_and_the_options_of_ddps_strategy():
    options = "=lightning_slowmo.QuantizedStrategy", ".node=paris", ".process_group_backend=gloo"
    strategy = cli(*(f"--trainer.strategy{option}" for option in options)).trainer.strategy
    assert (strategy._node, strategy.process_group_backend) == ("paris", "gloo")
