"""What public reports say of Lightning's features, with ``slowmo`` in the place of ``ddp``."""

import os
import time
import warnings
from datetime import timedelta
from pathlib import Path

import fsspec
import numpy as np
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from torch.distributed.optim import ZeroRedundancyOptimizer

from lightning_slowmo import LocalSGD, SlowMoStrategy
from tests.harness import busy, run_trainers
from tests.strategies.models import Regression, data, numbers, trainer


class Shards(Regression):
    def configure_optimizers(self):
        return ZeroRedundancyOptimizer(self.parameters(), optimizer_class=torch.optim.Adam, lr=0.1)


def test_a_distributed_optimizer_is_refused():
    """Each worker would train its part of the parameters on its own data alone."""
    with pytest.raises(ValueError, match="ZeroRedundancyOptimizer steps for all processes at once"):
        trainer(1, "slowmo").fit(Shards(), data(0))


# Two processes --------------------------------------------------------------------------------------------------------


class Slower(Regression):
    """Takes longer on the second worker, and notes at which steps it is validated."""

    def __init__(self):
        super().__init__()
        self.validated = []

    def training_step(self, batch, index):
        time.sleep(0.005 * (1 + self.global_rank))
        return super().training_step(batch, index)

    def on_validation_start(self):
        self.validated.append(self.trainer.global_step)


class SlowDisk(TorchCheckpointIO):
    """Needs some time for a file, more than training for the next one."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        time.sleep(0.05 if "rank1" in str(path) else 0.01)
        torch.save(checkpoint, path)


class OwnDisk(LocalFileSystem):
    """A folder for each process, under the same address."""

    protocol = "own"
    root = ""

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).replace("own://", f"{cls.root}/"))


def fit_all(rank, folder):
    OwnDisk.root = f"{folder}/disk{rank}"
    fsspec.register_implementation("own", OwnDisk)
    told = {}
    for name, options in {
        "clock": {"val_check_interval": timedelta(seconds=0.05), "max_epochs": 6},
        "slow disk": {"callbacks": ModelCheckpoint(f"{folder}/slow", every_n_train_steps=2, filename="{step}")},
        "own disks": {"callbacks": ModelCheckpoint("own://saved", every_n_train_steps=4, filename="{step}")},
    }.items():
        options["plugins"] = [AsyncCheckpointIO(SlowDisk())] if name == "slow disk" else []
        strategy, module = SlowMoStrategy(LocalSGD(3), timeout=20 * busy()), Slower()
        fitting = trainer(2, strategy, enable_checkpointing="callbacks" in options, **options)
        fitting.fit(module, data(rank), data(9))
        told[name] = fitting.global_step, module.validated, numbers(module)
    return told


@pytest.fixture(scope="module")
def fitted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reports")
    return folder, run_trainers(2, fit_all, str(folder))


def files(folder):
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())


@pytest.mark.processes
def test_timed_validations_run_at_the_same_steps_on_all_workers(fitted):
    _, (first, second) = fitted
    assert first["clock"] == second["clock"]
    steps, validated, _ = first["clock"]
    assert steps == 48
    assert len(validated) > 1


WORKERS_FOLDER = ".slowmo/workers/step=16.ckpt.slowmo"


@pytest.mark.processes
def test_files_are_removed_after_the_workers_have_written_them(fitted):
    folder, (first, second) = fitted
    assert first["slow disk"] == second["slow disk"]
    assert files(folder / "slow") == [*(f"{WORKERS_FOLDER}/rank{rank}.state" for rank in (0, 1)), "step=16.ckpt"]
    assert os.listdir(folder / "slow/.slowmo/workers") == ["step=16.ckpt.slowmo"]


@pytest.mark.processes
def test_each_worker_removes_its_files_from_its_local_disk(fitted):
    folder, _ = fitted
    assert files(folder / "disk0") == [f"saved/{WORKERS_FOLDER}/rank0.state", "saved/step=16.ckpt"]
    assert files(folder / "disk1") == [f"saved/{WORKERS_FOLDER}/rank1.state"]
    assert os.listdir(folder / "disk1/saved/.slowmo/workers") == ["step=16.ckpt.slowmo"]


class Manual(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, _):
        self.optimizers().zero_grad()
        self.manual_backward(self.loss(batch))
        self.optimizers().step()


def compile_it(rank):
    trained = []
    for compiled in (False, True):
        module = Manual()
        fitting = trainer(2, SlowMoStrategy("lean", timeout=100 * busy()), max_steps=14)
        fitting.fit(torch.compile(module, backend="eager", dynamic=True) if compiled else module, data(rank))
        trained.append(numbers(module))
    return trained


@pytest.mark.slow
@pytest.mark.processes
def test_a_compiled_module_with_manual_optimization_trains_as_it_does_without():
    for plain, compiled in run_trainers(2, compile_it, limit=300):
        assert plain == compiled


# Checkpoints ----------------------------------------------------------------------------------------------------------


class RateOfNumpy(Regression):
    """Has an object in its optimizer that torch loads from trusted files alone."""

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=np.float64(0.05), momentum=0.9)


def test_weights_only_applies_to_per_worker_files_too(tmp_path):
    first = trainer(1, "slowmo", max_steps=5)
    first.fit(RateOfNumpy(), data(0))
    first.save_checkpoint(tmp_path / "saved.ckpt")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*resuming from (the averaged|its weights)")
        again = trainer(1, "slowmo", max_steps=7)
        again.fit(RateOfNumpy(), data(0), ckpt_path=tmp_path / "saved.ckpt", weights_only=False)
    assert again.global_step == 7


def test_a_checkpoint_that_replaces_a_symlink_gets_its_own_per_worker_files(tmp_path):
    resume = None
    for epochs, last in enumerate(("link", True, True), start=2):
        saving = ModelCheckpoint(tmp_path, "{epoch}", save_last=last, save_top_k=-1)
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*resuming from (the averaged|its weights)")
            fitting = trainer(1, "slowmo", max_epochs=epochs, callbacks=saving, enable_checkpointing=True)
            fitting.fit(Regression(), data(0), ckpt_path=resume)
        resume = tmp_path / ("last.ckpt" if epochs == 2 else "epoch=1.ckpt")  # to which the link led
    assert (tmp_path / ".slowmo/workers/last.ckpt.slowmo" / "rank0.state").exists()
