"""Ordinary LightningModules and DataModules in the recipes: their arguments, their data and their metrics."""

import os
import pickle
import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import lightning as L
import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringDataModule
from omegaconf import OmegaConf
from torch.utils.data import DataLoader, TensorDataset

from recipes.configuration import arguments
from recipes.configuration import config as configuration
from recipes.configuration.settings import default_of
from recipes.configuration.simulated import resolved
from recipes.images import Digits, ImageClassifier
from recipes.launching.jobs import Job, composed
from recipes.report.__main__ import main as report
from recipes.storage.record import Record
from recipes.training import job
from tests.harness import run_trainers
from tests.recipes.small_runs import CONF, TINY, train, train_here

if TYPE_CHECKING:
    from collections.abc import Callable


class Plain(L.LightningModule):
    """Has its own optimizer and no ``test_step``, and does not sync its metric."""

    steps = 0

    def __init__(self, lr: float = 0.01):
        super().__init__()
        self.net, self.lr = torch.nn.Linear(8, 1), lr

    def loss(self, batch):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def training_step(self, batch, _):
        Plain.steps += 1
        self.log("train_error", self.loss(batch), on_step=False, on_epoch=True)
        return self.loss(batch)

    def validation_step(self, batch, _):
        self.log_dict({"error": self.loss(batch), "rank": float(self.global_rank), "at": float(self.global_step)})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class WithTest(Plain):
    def test_step(self, batch, batch_idx):
        self.log("test_error", self.loss(batch))


class Late(Plain):
    logged_metrics = ("late",)

    def on_validation_epoch_end(self):
        if self.current_epoch:
            self.log("late", 7.0)


class Absorbing(Plain):
    def __init__(self, optimizer=None, schedule=None):
        super().__init__()


class Asking(Plain):
    def __init__(self, optimizer):
        super().__init__()
        self.make = optimizer

    def configure_optimizers(self):
        return self.make(self.parameters())


class Naming(Plain):
    def __init__(self, optimizer: str = "adam", **kwargs):
        super().__init__(**kwargs)


class Typed(Asking):
    """Has annotations that only a type checker can resolve."""

    def __init__(self, old: torch.OfAnotherVersion = None, optimizer: Callable | None = None, width: int = 8):
        super().__init__(optimizer)


class Subclass(ImageClassifier):
    def __init__(self, extra=0, **kwargs):
        super().__init__(**kwargs)


class OwnDigits(Digits):
    pass


class Data(L.LightningDataModule):
    def train_dataloader(self):
        x = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))
        return DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 16, shuffle=True)

    val_dataloader = test_dataloader = train_dataloader


@pytest.fixture
def own(tmp_path):
    """Return a function that writes an experiment with one's own classes, and returns its checked configuration."""

    def configure(model, *overrides, data=Data, more=""):
        names = [each if isinstance(each, str) else f"{each.__module__}.{each.__name__}" for each in (model, data)]
        (tmp_path / "conf/experiment").mkdir(parents=True, exist_ok=True)
        (tmp_path / "conf/experiment/mine.yaml").write_text(
            "# @package _global_\ndefaults:\n  - override /model: null\n  - override /data: null\n"
            f"data:\n  _target_: {names[1]}\nmetric: error\nmode: min\nmodel:\n  _target_: {names[0]}\n{more}"
        )
        words = (f"--config-dir={tmp_path}/conf", "experiment=mine", "trainer.max_epochs=1", *overrides)
        config = composed(Job("", tmp_path / "run", words))
        configuration.check_names(config)
        Plain.steps = 0
        configuration.check(config := resolved(config))
        arguments.check_read(config)
        return config

    return configure


@pytest.mark.processes
def test_custom_data_are_sharded_once_and_an_unsynced_metric_is_averaged(own, tmp_path):
    runs = {}
    for strategy in ("ddp", "slowmo"):
        config = own(Plain, f"strategy={strategy}", "metric=rank", "trainer.enable_progress_bar=false")
        config.run.folder = str(tmp_path / strategy)
        runs[config.run.folder] = OmegaConf.to_container(config)
    words = ("trainer.max_epochs=1", "trainer.enable_progress_bar=false", f"data._target_={__name__}.OwnDigits")
    runs[str(tmp_path / "digits")] = OmegaConf.to_container(resolved(composed(Job("", tmp_path / "digits", words))))
    run_trainers(2, train, runs)
    for strategy in ("ddp", "slowmo"):
        record = Record.read(tmp_path / strategy)
        assert (record.steps, record.value) == (320 // 16 // 2, 0.5)
    assert Record.read(tmp_path / "digits").steps == 1438 // 16 // 2


@pytest.mark.parametrize(
    ("model", "expected"),
    [(Plain, []), (Asking, ["optimizer"]), (Naming, []), (Subclass, ["optimizer", "schedule"])],
)
def test_a_module_gets_optimizer_and_schedule_only_if_it_names_them(model, expected):
    assert arguments.requested(OmegaConf.create({"_target_": f"{__name__}.{model.__name__}"})) == expected


def test_annotations_without_a_value_stop_no_run(own):
    assert job.run(own(Typed, *TINY, more="  width: 4\n")).steps == 4
    assert default_of({"model._target_": f"{__name__}.Typed"}, "model.width") == 8


def test_a_factory_is_saved_in_checkpoints_as_a_plain_partial_function():
    copy = pickle.loads(pickle.dumps(arguments.Factory(partial(torch.optim.SGD, lr=0.3))))
    assert (type(copy), copy.func, copy.keywords) == (partial, torch.optim.SGD, {"lr": 0.3})


@pytest.mark.parametrize(
    ("model", "overrides", "more", "message"),
    [
        (Plain, ["optimizer.lr=0.3"], "", "optimizer.lr would have no effect, because .*Plain takes no argument"),
        (Plain, ["optimizer=adam"], "", "optimizer would have no effect"),
        (Plain, [], "optimizer:\n  lr: 0.3\n", "optimizer.lr would have no effect"),
        (Plain, ["optimizer.momentum=0.5"], "  lr: ${optimizer.lr}\n", "optimizer.momentum would have no effect"),
        (Asking, ["schedule=cosine"], "", "schedule would have no effect"),
        (Absorbing, ["optimizer.lr=0.3"], "", "Absorbing never calls its argument `optimizer`"),
    ],
)
def test_a_setting_that_nothing_reads_is_an_error_before_training(model, overrides, more, message, own):
    with pytest.raises(ValueError, match=message):
        job.run(own(model, *TINY, "metric=train/epoch_loss", *overrides, more=more))
    assert Plain.steps == 0


@pytest.mark.parametrize(("model", "more"), [(Asking, ""), (Plain, "  lr: ${optimizer.lr}\n")])
def test_a_learning_rate_that_is_read_changes_the_result(model, more, own):
    slow, fast = (job.run(own(model, *TINY, f"optimizer.lr={lr}", more=more)).value for lr in (0.001, 0.05))
    assert fast < 0.8 * slow


@pytest.mark.parametrize(
    ("model", "metric"), [(Plain, "error"), (Plain, "train_error"), (WithTest, "test_error"), (Late, "late")]
)
def test_a_metric_of_any_stage_and_name_is_the_result(model, metric, own, tmp_path):
    record = job.run(own(model, *TINY, f"metric={metric}", "trainer.max_epochs=2"))
    assert record.value == record.metrics[metric] > 0
    assert ("test_error" in record.metrics) == (metric == "test_error")
    assert (record.model, record.data) == (model.__name__, "Data")


def test_the_probe_does_not_change_the_result(own, monkeypatch):
    probed = job.run(own(Plain, *TINY)).value
    assert Plain.steps == 2 * (1 + 4)
    monkeypatch.setattr(Plain, "logged_metrics", ["error"], raising=False)
    assert job.run(own(Plain, *TINY)).value == probed
    assert Plain.steps == 2 * 4


def test_the_result_is_of_the_final_weights_if_the_last_validation_was_earlier(own):
    assert job.run(own(Plain, *TINY, "metric=at", "trainer.val_check_interval=3")).value == 4


@pytest.mark.parametrize(
    ("metric", "message"),
    [
        ("eror", r"Plain does not log metric=eror\. Choose from at, error, .* as in metric=error"),
        ("test/accuracy", "metric=test/accuracy, which needs test_step and test_dataloader"),
    ],
)
def test_a_missing_metric_or_hook_is_found_before_training(metric, message, own, tmp_path):
    with pytest.raises(ValueError, match=message):
        job.run(own(Plain, *TINY, f"metric={metric}"))
    assert Plain.steps == 2  # the probe's batch on each worker
    assert not (tmp_path / "run/csv").exists()


def test_a_misspelt_metric_of_a_built_in_module_is_found_before_training(tmp_path):
    with pytest.raises(ValueError, match="as in metric=test/accuracy"):
        train_here(tmp_path, "metric=test/acuracy")
    assert not (tmp_path / "csv").exists()


@pytest.mark.usefixtures("without_rendering")
def test_a_module_that_logs_nothing_is_rated_by_its_training_loss(own, tmp_path, capsys):
    demo = "lightning.pytorch.demos.boring_classes.DemoModel"
    record = job.run(own(demo, *TINY, "metric=train/epoch_loss", "trainer.max_epochs=2", data=BoringDataModule))
    assert record.value > 0
    report([str(tmp_path / "run")])
    assert re.search(r"^# mine\n\n## DemoModel on BoringDataModule", capsys.readouterr().out, re.M)
    assert (tmp_path / "run/report/over_steps.png").is_file()


def test_keys_of_the_default_model_come_with_the_way_to_remove_them():
    with pytest.raises(ValueError, match="add `- override /model: null`"):
        configuration.check(resolved(composed(Job("", Path(), (f"model._target_={__name__}.Plain",)))))


def installed(command, folder, *words):
    """Run a command as its console script does, and return its output and the modules that it imported."""
    script = folder / "bin" / f"slowmo-{command}"
    script.parent.mkdir(exist_ok=True)
    script.write_text(f"from lightning_slowmo.commands import {command}\nif __name__ == '__main__':\n    {command}()\n")
    return imports_of(folder, str(script), *words)


def imports_of(folder, *words):
    environment = os.environ | {"PYTHONPATH": str(CONF.parent)}
    options = {"cwd": folder, "env": environment, "capture_output": True, "text": True, "timeout": 400}
    done = subprocess.run([sys.executable, "-X", "importtime", *words], **options)
    timed = [line for line in done.stderr.splitlines() if line.startswith("import time:")]
    assert done.returncode == 0, [line for line in done.stderr.splitlines() if not line.startswith("import time:")]
    return done.stdout, {line.rpartition("|")[2].strip() for line in timed}


@pytest.mark.parametrize(
    ("command", "words", "expected"),
    [("train", ["--cfg", "job"], "lightning_slowmo.SlowMo"), ("reproduce", ["--list"], "mnist_slowmo")],
)
def test_printing_a_configuration_or_the_tables_imports_no_torch(command, words, expected, tmp_path):
    for output, modules in (
        imports_of(tmp_path, "-m", f"recipes.{command}", *words),
        installed(command, tmp_path, *words),
    ):
        assert expected in output
        assert "hydra" in modules
        assert not modules & {"torch", "lightning"}


@pytest.mark.slow
@pytest.mark.processes
def test_slowmo_train_imports_from_the_current_folder(tmp_path):
    (tmp_path / "my_project.py").write_text("from recipes.images import Digits as Data\n")
    words = ["data._target_=my_project.Data", "trainer.max_steps=2", "hydra.run.dir=run"]
    installed("train", tmp_path, *words)
    assert Record.read(tmp_path / "run").steps == 2
