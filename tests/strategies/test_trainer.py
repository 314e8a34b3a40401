"""Every argument of the Trainer, every callback and every plugin that runs on a CPU, with ``ddp`` as the control.

Two processes train with each row of the table, or with several at once. They must end as with ``ddp``, and with equal
weights.
"""

import inspect
import io
import os
import warnings
from contextlib import redirect_stderr, redirect_stdout
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import lightning as L
import pytest
import torch
from lightning.pytorch import callbacks, plugins
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import environments
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities.exceptions import MisconfigurationException

from lightning_slowmo import SlowMo, SlowMoStrategy
from tests.harness import busy, run_trainers
from tests.strategies.models import Regression, data, numbers

pytestmark = pytest.mark.processes


class Model(Regression):
    """Has all that a callback may ask for, and notes when it is validated."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.batch_size, self.lr, self.validated = torch.nn.Linear(5, 5), 4, 0.05, []

    def loss(self, batch):
        return super().loss([self.backbone(batch[0]), batch[1]])

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        if not self.trainer.barebones:
            self.log("loss", loss)
        return loss

    def validation_step(self, batch, index):
        if not self.trainer.barebones:
            super().validation_step(batch, index)

    test_step = validation_step

    def predict_step(self, batch, _):
        return self.net(batch[0])

    def on_validation_start(self):
        self.validated.append(self.trainer.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=self.lr)
        return {"optimizer": optimizer, "lr_scheduler": torch.optim.lr_scheduler.ConstantLR(optimizer, 1.0)}

    def train_dataloader(self):
        return data(self.global_rank, 32, self.batch_size)

    def val_dataloader(self):
        return data(9, 8)

    test_dataloader = predict_dataloader = val_dataloader


class Writer(callbacks.BasePredictionWriter):
    """Counts the predictions that it gets."""

    def __init__(self):
        super().__init__("epoch")

    def write_on_epoch_end(self, trainer, module, predictions, indices):
        module.validated.append(len(predictions))


ARGUMENTS = {
    "fast_dev_run": lambda _: {"fast_dev_run": 3},
    "epochs": lambda _: {"min_epochs": 1, "max_epochs": 3, "max_time": {"minutes": 9}, "benchmark": False},
    "steps": lambda _: {"min_steps": 2, "max_steps": 11, "enable_progress_bar": True, "enable_model_summary": True},
    "fractions": lambda _: {"limit_train_batches": 0.5, "limit_val_batches": 1, "num_sanity_val_steps": 1},
    "no training": lambda _: {"limit_train_batches": 0},
    "other loops": lambda _: {"limit_test_batches": 1, "limit_predict_batches": 1, "inference_mode": False},
    "overfit_batches": lambda _: {"overfit_batches": 2, "reload_dataloaders_every_n_epochs": 1},
    "val_check_interval": lambda _: {"val_check_interval": 3, "check_val_every_n_epoch": None},
    "accumulate_grad_batches": lambda _: {"accumulate_grad_batches": 3, "gradient_clip_val": 0.1},
    "gradient_clip_algorithm": lambda _: {"gradient_clip_val": 0.1, "gradient_clip_algorithm": "value"},
    "logger": lambda folder: {"logger": CSVLogger(folder), "log_every_n_steps": 1, "enable_autolog_hparams": False},
    "checkpoints": lambda folder: {"enable_checkpointing": True, "default_root_dir": folder, "model_registry": "mine"},
    "deterministic": lambda _: {"deterministic": True, "detect_anomaly": True, "profiler": "simple"},
    "barebones": lambda _: {"barebones": True},
    "precision": lambda _: {"precision": "bf16-mixed"},
    "use_distributed_sampler": lambda _: {"use_distributed_sampler": True},
}
"""Options of the Trainer by the name of a row; each gets a folder of its own."""

CALLBACKS = {
    "BackboneFinetuning": lambda _: callbacks.BackboneFinetuning(1, verbose=False),
    "BatchSizeFinder": lambda _: callbacks.BatchSizeFinder(steps_per_trial=1, max_trials=1),
    "BasePredictionWriter": lambda _: Writer(),
    "DeviceStatsMonitor": lambda _: callbacks.DeviceStatsMonitor(cpu_stats=True),
    "EarlyStopping": lambda _: callbacks.EarlyStopping("val_loss", stopping_threshold=100.0),
    "GradientAccumulationScheduler": lambda _: callbacks.GradientAccumulationScheduler({1: 2}),
    "LambdaCallback": lambda _: callbacks.LambdaCallback(on_train_end=lambda _, module: module.validated.append("end")),
    "LearningRateFinder": lambda _: callbacks.LearningRateFinder(num_training_steps=5, early_stop_threshold=None),
    "LearningRateMonitor": lambda _: callbacks.LearningRateMonitor(),
    "ModelCheckpoint": lambda folder: callbacks.ModelCheckpoint(folder, "{step}", monitor="val_loss", save_last=True),
    "ModelPruning": lambda _: callbacks.ModelPruning("l1_unstructured", amount=0.3),
    "ModelSummary": lambda _: callbacks.ModelSummary(),
    "OnExceptionCheckpoint": lambda folder: callbacks.OnExceptionCheckpoint(folder),
    "RichModelSummary": lambda _: callbacks.RichModelSummary(),
    "RichProgressBar": lambda _: callbacks.RichProgressBar(),
    "StochasticWeightAveraging": lambda _: callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=1),
    "SpikeDetection": lambda _: callbacks.SpikeDetection(rtol=1e9),
    "ThroughputMonitor": lambda _: callbacks.ThroughputMonitor(lambda batch: len(batch[0]), window_size=2),
    "Timer": lambda _: callbacks.Timer(timedelta(minutes=9)),
    "TQDMProgressBar": lambda _: callbacks.TQDMProgressBar(),
    "EMAWeightAveraging": lambda _: callbacks.EMAWeightAveraging(decay=0.5),
    "WeightAveraging": lambda _: callbacks.WeightAveraging(),
}

PLUGINS = {
    "AsyncCheckpointIO": lambda: plugins.AsyncCheckpointIO(plugins.TorchCheckpointIO()),
    "TorchCheckpointIO": lambda: plugins.TorchCheckpointIO(),
    "DoublePrecision": lambda: plugins.DoublePrecision(),
    "HalfPrecision": lambda: plugins.HalfPrecision("bf16-true"),
    "MixedPrecision": lambda: plugins.MixedPrecision("bf16-mixed", "cpu"),
    "Precision": lambda: plugins.Precision(),
    "TorchSyncBatchNorm": lambda: plugins.TorchSyncBatchNorm(),
    "KubeflowEnvironment": lambda: environments.KubeflowEnvironment(),
    "LightningEnvironment": lambda: environments.LightningEnvironment(),
    "TorchElasticEnvironment": lambda: environments.TorchElasticEnvironment(),
}

ELSEWHERE = {
    **dict.fromkeys(("accelerator", "devices", "num_nodes", "strategy", "callbacks", "plugins"), "each row has them"),
    "sync_batchnorm": "needs a GPU with ddp, and gives a warning here: test_base_hooks.py",
    "SLURMEnvironment": "handles signals: fit/test_stopping.py",
    **dict.fromkeys(("LSFEnvironment", "MPIEnvironment"), "needs the launcher"),
    **dict.fromkeys(("XLACheckpointIO", "XLAEnvironment", "XLAPrecision"), "needs a TPU"),
    **dict.fromkeys(("BitsandbytesPrecision", "TransformerEnginePrecision"), "needs a GPU"),
    **dict.fromkeys(("DeepSpeedPrecision", "FSDPPrecision"), "belongs to another strategy"),
}
"""What has no row of its own, and why."""


def rows(folder):
    """The Trainer's options by the name of a row."""
    table = {name: make(f"{folder}/{name}") for name, make in ARGUMENTS.items()}
    for name, make in CALLBACKS.items():
        callback = make(f"{folder}/{name}")
        needs = {"enable_checkpointing": callbacks.Checkpoint, "enable_progress_bar": callbacks.ProgressBar}
        table[name] = {"callbacks": callback, **{option: isinstance(callback, kind) for option, kind in needs.items()}}
    for name, make in PLUGINS.items():
        nodes = {"devices": 1, "num_nodes": 2} if name == "KubeflowEnvironment" else {}
        table[name] = {"plugins": make(), "enable_checkpointing": "IO" in name, **nodes}
    return table


TOGETHER = [
    ("logger", "DeviceStatsMonitor", "LearningRateMonitor", "ThroughputMonitor", "SpikeDetection", "Precision"),
    ("TorchCheckpointIO", "TQDMProgressBar", "ModelSummary", "Timer", "TorchElasticEnvironment"),
    ("deterministic", "RichProgressBar", "RichModelSummary", "LightningEnvironment"),
    ("other loops", "BasePredictionWriter"),
    ("gradient_clip_algorithm", "val_check_interval", "DoublePrecision"),
    ("GradientAccumulationScheduler", "MixedPrecision"),
    ("OnExceptionCheckpoint", "epochs", "TorchSyncBatchNorm"),
    ("steps", "KubeflowEnvironment"),
    ("fractions", "LambdaCallback"),
]
"""Rows that share a fit, which has the name and the folder of the first. None of them edits the weights."""

FIT_OF = {row: group[0] for group in TOGETHER for row in group}


def fits(folder):
    """The Trainer's options by the name of a fit."""
    table = {}
    for row, options in rows(folder).items():
        merged = table.setdefault(FIT_OF.get(row, row), {})
        for option, value in options.items():
            if option in ("callbacks", "plugins"):
                merged.setdefault(option, []).append(value)
            else:
                merged[option] = merged.get(option) or value
    return table


STRATEGIES = {
    "ddp": DDPStrategy,
    "slowmo": partial(SlowMoStrategy, SlowMo(sync_every=5, slow_momentum=0.2)),
    "lean": partial(SlowMoStrategy, "lean"),
}

WITH_LEAN = ("accumulate_grad_batches", "precision", "checkpoints", "StochasticWeightAveraging", "LearningRateFinder")


def fit(strategy, options, folder):
    """Train; what the user sees of it, and what the workers have in common."""
    module, usual = Model(), {"accelerator": "cpu", "devices": 2, "num_sanity_val_steps": 0, "max_epochs": 2}
    usual |= dict.fromkeys(("enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    usual |= {"use_distributed_sampler": False, "logger": CSVLogger(folder, "logs"), "log_every_n_steps": 2}
    if "barebones" in options:
        usual |= dict.fromkeys(("logger", "log_every_n_steps", "num_sanity_val_steps"))
    fitting = L.Trainer(**{"strategy": strategy, "default_root_dir": folder, **usual, **options})
    try:
        fitting.fit(module)
    except MisconfigurationException as error:  # before training starts
        return [str(error)], fitting.global_step, 0.0
    seen = [fitting.global_step, fitting.current_epoch, sorted(fitting.callback_metrics)]
    best = float(fitting.callback_metrics.get("val_loss", 0))
    if "limit_predict_batches" in options:
        fitting.test(module, verbose=False)
        fitting.predict(module)
    weights = numbers(module)
    zeros = sum(value == 0 for values in weights for value in values)
    with torch.no_grad():
        loss = float(torch.stack([module.float().loss(batch) for batch in data(9)]).mean())
    return [*seen, module.validated, zeros], [weights, best], loss


def fit_all(rank, folder):
    """Each fit with each strategy, one after the other in the same processes."""
    warnings.simplefilter("ignore")
    told = {}
    for name, strategy in STRATEGIES.items():
        for row, options in fits(f"{folder}/{name}").items():
            if name != "lean" or row in WITH_LEAN:
                with patch.dict(os.environ), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
                    made = strategy(timeout=timedelta(seconds=20 * busy()))
                    told[name, row] = fit(made, options, f"{folder}/{name}/{row}")
    return told


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows")
    return folder, run_trainers(2, fit_all, str(folder), limit=200)


def files(folder):
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if ".slowmo" not in str(file))


@pytest.mark.parametrize("row", [*ARGUMENTS, *CALLBACKS, *PLUGINS])
def test_each_trainer_feature_trains_as_with_ddp(trained, row):
    folder, (first, second) = trained
    row = FIT_OF.get(row, row)
    (seen, equal, loss), (_, also_equal, _) = first["ddp", row], second["ddp", row]
    if row in FIT_OF:
        assert loss > 0, f"Lightning refuses a row, which hides those that share its fit: {seen}"
        assert equal == also_equal, "a row makes ddp's processes differ, which hides those that share its fit"
    for name in ("slowmo", "lean") if row in WITH_LEAN else ("slowmo",):
        if equal == also_equal:  # else each process validates data of its own
            assert first[name, row] == second[name, row], "workers differ"
        assert first[name, row][0] == seen
        assert files(folder / name / row) == files(folder / "ddp" / row)
        assert first[name, row][2] == pytest.approx(loss, rel=0.3)
    assert row != "ModelPruning" or seen[-1] > 0
    per_worker = (folder / "slowmo" / row).rglob(".slowmo/workers/*")
    assert all((each.parents[2] / each.stem).exists() for each in per_worker)


def test_the_table_covers_every_feature_of_the_installed_lightning(tmp_path):
    table = rows(tmp_path)
    arguments = inspect.signature(L.Trainer.__init__).parameters.keys() - {"self"}
    assert arguments - {option for options in table.values() for option in options} - ELSEWHERE.keys() == set()
    for package, kind in ((callbacks, "callbacks"), (plugins, "plugins"), (environments, "plugins")):
        made = [options[kind] for options in table.values() if kind in options]
        theirs = [name for name in getattr(package, "__all__", vars(package)) if inspect.isclass(vars(package)[name])]
        new = {name for name in theirs if not any(isinstance(own, vars(package)[name]) for own in made)}
        assert new - ELSEWHERE.keys() == set()
