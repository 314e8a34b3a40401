"""What the strategies need inside of Lightning: the table has all of it, and this version of Lightning, too."""

import ast
import inspect
import re
import sys
from datetime import timedelta
from functools import cache, reduce
from pathlib import Path
from unittest.mock import patch

import lightning
import pytest
import torch
from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.fabric.strategies import ModelParallelStrategy as FabricModelParallelStrategy
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy

import lightning_slowmo
from lightning_slowmo import QuantizedModelParallelFabricStrategy, SimulatedStrategy, SlowMoStrategy
from lightning_slowmo.communication.relay import RelayedGather
from lightning_slowmo.communication.transfer import Job
from lightning_slowmo.strategies.lightning.lightning_patches import (
    LIGHTNING_INTERNALS,
    missing,
)
from tests.strategies.models import Regression, data, numbers, trainer

KINDS = {
    "ModelCheckpoint": ModelCheckpoint,
    "WeightAveraging": lightning.pytorch.callbacks.WeightAveraging,
    "StochasticWeightAveraging": lambda: lightning.pytorch.callbacks.StochasticWeightAveraging(0.1),
    "AsyncCheckpointIO": AsyncCheckpointIO,
    "LightningOptimizer": lambda: LightningOptimizer(torch.optim.SGD(Regression().parameters())),
    "Strategy": DDPStrategy,
    "DDPStrategy": DDPStrategy,
    "ModelParallelStrategy": ModelParallelStrategy,
    "Fabric's DDPStrategy": FabricDDPStrategy,
    "Fabric's ModelParallelStrategy": lambda: FabricModelParallelStrategy(lambda model, _: model),
}


def ready():
    """A Trainer as a strategy finds it."""
    fitting = trainer(1, "slowmo", max_epochs=1, enable_checkpointing=True)
    fitting.strategy.connect(Regression())
    return fitting


def test_the_installed_lightning_has_every_private_attribute_that_is_used():
    assert LIGHTNING_INTERNALS.keys() == {"Trainer", *KINDS}
    assert missing("Trainer", ready()) == []
    for kind, each in KINDS.items():
        assert missing(kind, each()) == [], kind


def test_another_kind_of_checkpoint_callback_is_accepted(tmp_path):
    fitting = trainer(1, "slowmo", max_epochs=1, callbacks=[OnExceptionCheckpoint(tmp_path)], enable_checkpointing=True)
    fitting.fit(Regression(), data(0))
    assert isinstance(fitting.checkpoint_callback, OnExceptionCheckpoint)


def hidden(cls, name):
    """Return a context in which Lightning has an attribute as before, and this package finds none."""
    original = vars(cls).get(name)

    def from_lightning():
        return sys._getframe(2).f_globals["__name__"].startswith("lightning.")

    def get(owner):
        if not from_lightning():
            raise AttributeError(name)
        return original.__get__(owner) if original else vars(owner)[name]

    def put(owner, value):
        vars(owner)[name] = value

    return patch.object(cls, name, property(get, put, lambda owner: vars(owner).pop(name)), create=True)


def class_with(where):
    """Return the class of Lightning in which a path ends."""
    kind = next(kind for kind, rows in LIGHTNING_INTERNALS.items() if where in [row[0] for row in rows])
    start = ready() if kind == "Trainer" else KINDS[kind]()
    holder = reduce(getattr, where.split(".")[:-1], start)
    if kind == "LightningOptimizer":  # each instance has a subclass of its own
        return LightningOptimizer
    return next((cls for cls in type(holder).__mro__ if where.split(".")[-1] in vars(cls)), type(holder))


def without(where):
    return hidden(class_with(where), where.split(".")[-1])


class Logging(Regression):
    def training_step(self, batch, batch_idx):
        self.log("loss", loss := self.loss(batch), sync_dist=True)
        return loss


def fit(folder, strategy=None, **options):
    """Return the weights after a fit that validates, logs and has a timed checkpoint."""
    module, saving = Logging(), ModelCheckpoint(folder, train_time_interval=timedelta(hours=1))
    strategy = strategy or SlowMoStrategy("slowmo", sync_every=3)
    trainer(1, strategy, max_epochs=1, callbacks=[saving], enable_checkpointing=True, **options).fit(
        module, data(0), data(1)
    )
    return numbers(module)


@pytest.mark.parametrize(
    ("strategy", "where"),
    [
        *(("slowmo", where) for where in ("fit_loop.setup_data", "lightning_module._trainer", "_layer_sync")),
        *(("slowmo", where) for where in ("_signal_connector.received_sigterm", "_last_time_checked")),
        *(("quantized", where) for where in ("_ddp_kwargs", "fit_loop.epoch_loop._batches_that_stepped")),
    ],
)
def test_a_missing_attribute_is_an_error_with_the_tested_versions(strategy, where, tmp_path):
    message = rf"has no \S+{where} .* tested with 2\.6\.6.*pip install lightning=="
    with without(where), pytest.raises(RuntimeError, match=message):
        fit(tmp_path, strategy)


@pytest.mark.parametrize("where", ["lightning_module._call_batch_hook", "_on_before_step"])
def test_simulated_workers_are_refused_without_an_attribute_that_they_need(where, tmp_path):
    with without(where), pytest.raises(RuntimeError, match=rf"has no \S+{where}"):
        fit(tmp_path, SimulatedStrategy(workers=2))


def test_asynchronous_checkpoints_are_refused_if_their_default_plugin_cannot_be_set(tmp_path):
    with without(where := "_base_checkpoint_io_configured"), pytest.raises(RuntimeError, match=rf"has no \S+{where}"):
        fit(tmp_path, plugins=AsyncCheckpointIO())


def test_fabrics_quantized_fsdp_is_refused_without_the_control_of_accumulation():
    absent = hidden(FabricModelParallelStrategy, "_backward_sync_control")
    with absent, pytest.raises(RuntimeError, match=r"has no Fabric's \S+_backward_sync_control"):
        QuantizedModelParallelFabricStrategy()


def test_quantized_refuses_a_model_that_lightning_has_wrapped_without_the_hook(tmp_path):
    def configure_ddp(strategy):
        strategy.model = DDPStrategy._setup_model(strategy, strategy.model)

    with patch.object(DDPStrategy, "configure_ddp", configure_ddp), pytest.raises(RuntimeError, match="_setup_model"):
        fit(tmp_path, "quantized")


def test_background_threads_do_not_enter_a_wrapper_of_inference_mode():
    """Leaving Lightning's wrapper would clear the autocast cache of the training thread."""
    ran = []
    with patch.object(torch, "inference_mode") as wrapper:
        Job(lambda: ran.append("transfer")).run()
        RelayedGather(lambda: ran.append("relay")).run(None)
    assert ran == ["transfer", "relay"]
    wrapper.assert_not_called()


def private_names(source):
    """Return the private names of some code's functions, and of the attributes of ``self`` that it uses."""
    return set(re.findall(r"(?:def |self\.|super\(\)\.)(_[a-z]\w*)", source))


@cache
def source_of(module):
    return inspect.getsource(sys.modules[module])


def inherited_and_used():
    """Return the private members that the exported classes and their mixins share with their bases in Lightning."""
    found = set()
    for exported in (getattr(lightning_slowmo, name) for name in lightning_slowmo.__all__):
        modules = {base.__module__ for base in getattr(exported, "__mro__", ())}
        theirs, ours = (
            private_names("\n".join(source_of(module) for module in modules if module.startswith(package)))
            for package in ("lightning.", "lightning_slowmo.")
        )
        found |= theirs & ours
    return found


def taken_from_other_objects():
    """Return the private names that the package uses on objects besides ``self``, or gives as strings."""
    found = set()
    for file in Path(lightning_slowmo.__file__).parent.rglob("*.py"):
        source = re.sub(r"(?ms)^LIGHTNING_INTERNALS = {.*?^}", "", file.read_text())
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Constant):
                found.add(node.value)
            elif getattr(node, "attr", "").startswith("_") and ast.unparse(node.value) not in ("self", "super()"):
                found.add(node.attr)
    return found


NAMESAKES = {
    *("_step", "_start", "_records", "_handles", "_optimizers", "_group"),
    *("_version", "_spec", "_save_checkpoint", "_ddp_params_and_buffers_to_ignore"),
}
"""Attributes of this package's, torch's or transformers' objects. An object of Lightning has one of the same name."""


def test_the_table_lists_every_private_attribute_that_is_used():
    parts = (Path(lightning.__file__).with_name(part) for part in ("pytorch", "fabric"))
    theirs = private_names("\n".join(file.read_text() for part in parts for file in part.rglob("*.py")))
    listed = {name for rows in LIGHTNING_INTERNALS.values() for where, *_ in rows for name in where.split(".")}
    inherited, others = inherited_and_used(), taken_from_other_objects() & theirs
    assert {"_backward_sync_control", "_checkpoint_io", "_ddp_kwargs"} <= inherited
    assert {"_on_before_step", "_base_checkpoint_io_configured", "_after_closure"} <= others
    assert inherited - listed == set()
    assert others - listed - NAMESAKES == {"_sync_ddp", "_run_subcommand"}  # only recognized on the call stack
