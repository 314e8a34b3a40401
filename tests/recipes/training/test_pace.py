"""A run that resumes with other steps per epoch continues from the fraction of training that is done."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import lightning as L
import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, OneCycleLR

from recipes.images import ImageClassifier
from recipes.training import pace
from tests.recipes.small_runs import train_here

SMALL = ("callbacks=checkpoint", "model.network.hidden=4", "metric=test/loss", "strategy.algorithm.sync_every=3")
SMALL += ("trainer.limit_train_batches=null", "data.batch_size=80", "trainer.max_epochs=4", "logger=none")
SMALL += ("schedule=cosine", "schedule.warmup_epochs=1.5")
"""With eight steps per epoch."""

EVERY_STEP = ("callbacks.checkpoint.every_n_epochs=null", "+callbacks.checkpoint.every_n_train_steps=1")


class Step(NamedTuple):
    epochs: float
    rate: float


def steps(folder: Path, *overrides: str, crash: float | None = None, module: type = ImageClassifier) -> list[Step]:
    """Train until a number of epochs, and return the epochs that are done and the rate before each optimizer step."""
    seen: dict[tuple, Step] = {}
    step = module.training_step

    def training_step(self, batch, batch_idx):
        epochs = self.current_epoch + batch_idx / self.trainer.num_training_batches
        if crash is not None and epochs >= crash:
            raise InterruptedError
        now = Step(epochs, self.trainer.optimizers[0].param_groups[0]["lr"])
        assert seen.setdefault(self.global_step, now).rate == now.rate, "on all workers"
        return step(self, batch, batch_idx)

    with pytest.MonkeyPatch.context() as patch, suppress(InterruptedError):
        patch.setattr(module, "training_step", training_step)
        train_here(folder, *overrides)
    return list(seen.values())


def resume(folder: Path) -> str:
    return f"ckpt_path={folder}/checkpoints/last.ckpt"


def rates_at(whole: list[Step], rest: list[Step]) -> list[Step]:
    """Return the steps of the rest, with the last rate that the whole run had after as many epochs."""
    return [Step(step.epochs, [each for each in whole if each.epochs <= step.epochs][-1].rate) for step in rest]


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> list[Step]:
    return steps(tmp_path_factory.mktemp("whole"), *SMALL)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory) -> dict[float, Path]:
    """The folders of runs that have stopped within the warm-up, by their epochs."""
    folders = {epochs: tmp_path_factory.mktemp("stopped") for epochs in (1, 1.25)}
    steps(folders[1], *SMALL, crash=1)
    steps(folders[1.25], *SMALL, *EVERY_STEP, crash=1.25)
    return folders


@pytest.mark.parametrize(
    ("change", "per_epoch", "epochs"),
    [
        ("trainer.workers=4", 4, 1),
        ("trainer.workers=4", 4, 1.25),
        ("trainer.workers=1 data.batch_size=85", 16, 1),
        ("data.batch_size=44", 16, 1.25),
        ("trainer.accumulate_grad_batches=2", 4, 1.25),
        ("trainer.limit_train_batches=4", 4, 1),
    ],
)
def test_the_rest_of_a_run_has_the_rates_of_the_whole_one(change, per_epoch, epochs, whole, stopped, tmp_path, capsys):
    rest = steps(tmp_path, *SMALL, *change.split(), resume(stopped[epochs]))
    assert [step.epochs for step in rest] == [n / per_epoch for n in range(int(epochs * per_epoch), 4 * per_epoch)]
    assert rest == rates_at(whole, rest)
    rate = f"{rest[0].rate:.4g}"
    notice = f"{per_epoch} steps (was 8). The learning rate was {rate} at the checkpoint, and continues at {rate}."
    assert notice in capsys.readouterr().out


def test_later_resumes_keep_the_pace_or_change_it_again(whole, stopped, tmp_path):
    odd = *SMALL, *EVERY_STEP, "trainer.workers=3", resume(stopped[1])
    uninterrupted = steps(tmp_path / "uninterrupted", *odd)
    begun = steps(tmp_path / "parts", *odd, crash=2)
    back = steps(tmp_path / "back", *SMALL, resume(tmp_path / "parts"))
    assert back == [step for step in whole if step.epochs >= 2]
    assert begun + steps(tmp_path / "parts", *odd) == uninterrupted


def test_a_run_of_steps_keeps_its_rates_and_the_end_of_its_warm_up(whole, stopped, tmp_path):
    words = *SMALL, "trainer.max_epochs=-1", "trainer.max_steps=32", "trainer.workers=4", resume(stopped[1])
    assert [step.rate for step in steps(tmp_path, *words)] == [step.rate for step in whole[8:]]


@pytest.mark.parametrize("epochs", [1, 1.25])
def test_a_checkpoint_without_the_length_of_its_epochs_has_it_in_its_counters(epochs, whole, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(pace.KeepPace, "on_save_checkpoint")  # as up to 0.11
        steps(tmp_path / "first", *SMALL, *EVERY_STEP, crash=epochs)
    rest = steps(tmp_path / "rest", *SMALL, "trainer.workers=4", resume(tmp_path / "first"))
    assert (len(rest), rest) == (16 - 4 * epochs, rates_at(whole, rest))


class OwnSchedule(L.LightningModule):
    """Builds its scheduler without the recipes' help."""

    logged_metrics = ("test/loss",)

    def __init__(self, kind: str):
        super().__init__()
        self.layer, self.kind = torch.nn.Linear(64, 10), kind

    def training_step(self, batch, batch_idx):
        return torch.nn.functional.cross_entropy(self.layer(batch[0].flatten(1)), batch[1])

    def test_step(self, batch, batch_idx):
        self.log("test/loss", torch.nn.functional.cross_entropy(self.layer(batch[0].flatten(1)), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        total = self.trainer.estimated_stepping_batches
        if self.kind == "by_loader":
            total = self.trainer.max_epochs * self.trainer.num_training_batches
        if self.kind == "one_cycle":
            scheduler = OneCycleLR(optimizer, 0.1, total_steps=total)
        elif self.kind == "by_epoch":
            scheduler = ExponentialLR(optimizer, 0.5)
        else:
            scheduler = LambdaLR(optimizer, lambda step: max(0, 1 - step / total))
        return [optimizer], [{"scheduler": scheduler, "interval": "epoch" if self.kind == "by_epoch" else "step"}]


def own(kind: str) -> list[str]:
    shared = [word for word in SMALL if not word.startswith(("model.", "schedule"))]
    return [*shared, "~model", f"+model._target_={__name__}.OwnSchedule", f"+model.kind={kind}"]


@pytest.mark.parametrize("kind", ["linear", "one_cycle", "by_epoch"])
def test_a_modules_own_scheduler_keeps_its_pace_too(kind, tmp_path):
    whole = steps(tmp_path / "whole", *own(kind), module=OwnSchedule)
    steps(tmp_path / "first", *own(kind), crash=2, module=OwnSchedule)
    rest = steps(tmp_path / "rest", *own(kind), "data.batch_size=44", resume(tmp_path / "first"), module=OwnSchedule)
    assert (len(rest), rest) == (32, rates_at(whole, rest))


def test_a_schedule_that_jumps_nevertheless_gets_a_warning(tmp_path):
    steps(tmp_path / "first", *own("by_loader"), crash=2, module=OwnSchedule)
    with pytest.warns(UserWarning, match="learning rate jumps.* trainer.estimated_stepping_batches"):
        train_here(tmp_path / "rest", *own("by_loader"), "trainer.workers=4", resume(tmp_path / "first"))


@pytest.mark.filterwarnings("error:The learning rate jumps")
@pytest.mark.parametrize("protocol", ["file", "local"])  # only Lightning reads the second
def test_another_rate_is_no_jump_if_the_checkpoint_is_a_url(protocol, whole, stopped, tmp_path):
    url = f"ckpt_path={protocol}://{stopped[1]}/checkpoints/last.ckpt"
    (first,) = steps(tmp_path, *SMALL, url, "optimizer.lr=0.5", crash=1.1)
    assert first.rate > rates_at(whole, [first])[0].rate
