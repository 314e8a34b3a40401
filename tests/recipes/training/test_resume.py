"""A resumed run gets the batches of an uninterrupted one, and trains with the settings that it records."""

from contextlib import suppress
from pathlib import Path

import lightning as L
import pytest
import torch

from recipes.images import Digits, ImageClassifier
from tests.recipes.outputs import logged_rates
from tests.recipes.small_runs import train_here

SMALL = ("callbacks=checkpoint", "model.network.hidden=4", "trainer.log_every_n_steps=1", "metric=test/loss")
SMALL += ("strategy.algorithm.sync_every=3",)
"""With four batches per epoch."""

BY_STEPS = ("trainer.max_epochs=-1", "trainer.max_steps=14")


def events(folder: Path, *overrides: str, crash: int | None = None) -> list[tuple]:
    """Train, and return each batch with its step and epoch, and each validation and end of an epoch with its step."""
    seen: list[tuple] = []
    step = ImageClassifier.training_step

    def training_step(self, batch, batch_idx):
        if self.global_step == crash:
            raise InterruptedError
        seen.append((self.global_step, self.current_epoch, batch[1].tolist()))
        return step(self, batch, batch_idx)

    with pytest.MonkeyPatch.context() as patch, suppress(InterruptedError):
        patch.setattr(ImageClassifier, "training_step", training_step)
        patch.setattr(ImageClassifier, "on_validation_start", lambda self: seen.append((self.global_step - 0.5, "val")))
        patch.setattr(ImageClassifier, "on_train_epoch_end", lambda self: seen.append((self.global_step - 0.5, "end")))
        train_here(folder, *SMALL, *overrides)
    return seen


EVERY_THREE_STEPS = "trainer.check_val_every_n_epoch=null trainer.val_check_interval=3"


@pytest.mark.parametrize(
    ("settings", "crash", "saved"),
    [
        ("", 6, 4),
        ("trainer.max_epochs=9 trainer.limit_train_batches=7 trainer.accumulate_grad_batches=2", 9, 8),
        (EVERY_THREE_STEPS, 7, 6),
        (f"{EVERY_THREE_STEPS} +callbacks.checkpoint.save_on_train_epoch_end=true", 10, 8),
    ],
)
def test_a_run_of_steps_resumes_with_the_batches_of_an_uninterrupted_one(settings, crash, saved, tmp_path):
    words = (*BY_STEPS, *settings.split())
    whole = events(tmp_path / "whole", *words)
    events(tmp_path / "parts", *words, crash=crash)
    assert events(tmp_path / "parts", *words) == [event for event in whole if event[0] >= saved]
    assert logged_rates(tmp_path / "parts") == logged_rates(tmp_path / "whole")


def test_two_resumes_after_the_last_batch_of_an_epoch_repeat_no_epoch(tmp_path):
    words = "callbacks.checkpoint.every_n_epochs=null", "+callbacks.checkpoint.every_n_train_steps=4"
    whole = events(tmp_path / "whole", *words)
    for crash in (5, 9):
        events(tmp_path / "parts", *words, crash=crash)
    assert events(tmp_path / "parts", *words) == [event for event in whole if event[0] >= 8]


@pytest.mark.parametrize("first", [6, 8])
def test_a_run_that_is_given_more_steps_continues_its_last_epoch(first, tmp_path):
    whole = events(tmp_path / "whole", *BY_STEPS)
    events(tmp_path / "first", *BY_STEPS, f"trainer.max_steps={first}")
    rest = events(tmp_path / "rest", *BY_STEPS, f"ckpt_path={tmp_path}/first/checkpoints/last.ckpt")
    assert rest == [event for event in whole if event[0] >= first]
    assert list(logged_rates(tmp_path / "rest")) == list(range(first, 14))


class CountingLoader:
    """An endless loader with a state, whose labels are the number of its batch."""

    def __init__(self):
        self.count = 0

    def __iter__(self):
        while True:
            self.count += 1
            yield torch.zeros(1, 1, 8, 8), torch.tensor([self.count % 10])

    def __len__(self):
        return 1000

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


@pytest.mark.parametrize(("settings", "saved"), [("", 4), (EVERY_THREE_STEPS, 6)])
def test_a_loader_with_a_state_resumes_although_the_schedule_has_loaded_it(settings, saved, tmp_path, monkeypatch):
    monkeypatch.setattr(Digits, "train_dataloader", lambda self: CountingLoader())
    words = (*BY_STEPS, *settings.split())
    whole = events(tmp_path / "whole", *words)
    events(tmp_path / "parts", *words, crash=7)
    assert events(tmp_path / "parts", *words) == [event for event in whole if event[0] >= saved]


EARLY_STOPPING = (
    "+callbacks.stop._target_=lightning.pytorch.callbacks.EarlyStopping",
    *("+callbacks.stop.monitor=val/loss", "+callbacks.stop.patience=3"),
)


@pytest.fixture(scope="module")
def resumed(tmp_path_factory) -> tuple[str, ...]:
    """The overrides that add a second epoch to a run at the rate 0.1."""
    folder = tmp_path_factory.mktemp("first")
    train_here(folder, *SMALL, *EARLY_STOPPING, "trainer.max_epochs=1")
    return *SMALL, *EARLY_STOPPING, "trainer.max_epochs=2", f"ckpt_path={folder}/checkpoints/last.ckpt"


@pytest.fixture(scope="module")
def unchanged(resumed, tmp_path_factory) -> float:
    return train_here(tmp_path_factory.mktemp("unchanged"), *resumed).value


def test_a_changed_rate_and_schedule_apply_from_the_first_resumed_step(resumed, tmp_path, capsys):
    schedule = "schedule=milestones", "schedule.warmup_epochs=0", "schedule.drops=[0.5,0.75]"
    record = train_here(tmp_path, *resumed, "optimizer.lr=0.003", *schedule)
    assert logged_rates(tmp_path) == pytest.approx({4: 3e-4, 5: 3e-4, 6: 3e-5, 7: 3e-5})
    assert record.settings["optimizer.lr"] == 0.003
    assert "optimizer.lr=0.003 (was 0.1)" in capsys.readouterr().out


@pytest.mark.parametrize(
    "setting",
    [
        "optimizer.momentum=0.5",
        "optimizer.weight_decay=0.1",
        "optimizer.nesterov=false",
        "strategy.algorithm.slow_momentum=0.2",
    ],
)
def test_a_changed_hyperparameter_changes_the_result(setting, resumed, unchanged, tmp_path):
    assert train_here(tmp_path, *resumed, setting).value != unchanged


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("optimizer=adam", r"optimizer\._target_=torch\.optim\.Adam \(was torch\.optim\.SGD\)"),
        ("+optimizer.fused=true", r"optimizer\.fused=True \(was null\)"),
        ("callbacks.stop.patience=9", r"callbacks\.stop\.patience=9 \(was 3\)"),
        ("trainer.max_epochs=1 optimizer.lr=0.2", r"optimizer\.lr=0\.2 \(was 0\.1\) has had no effect"),
    ],
)
def test_a_setting_that_cannot_take_effect_is_refused_by_name(setting, named, resumed, tmp_path):
    with pytest.raises(ValueError, match=named):
        train_here(tmp_path, *resumed, *setting.split())
    assert not (tmp_path / "result.json").exists()


class OwnOptimizer(L.LightningModule):
    """Builds its optimizer from its own argument, with a scheduler that changes the rate in place or with none."""

    logged_metrics = ("test/loss",)

    def __init__(self, step_size: float = 0.1, decay: bool = False):
        super().__init__()
        self.layer, self.step_size, self.decay = torch.nn.Linear(64, 10), step_size, decay

    def training_step(self, batch, batch_idx):
        self.log("train/lr", self.optimizers().param_groups[0]["lr"])
        self.log("noise", torch.rand(()))
        return torch.nn.functional.cross_entropy(self.layer(batch[0].flatten(1)), batch[1])

    def test_step(self, batch, batch_idx):
        self.log("test/loss", torch.nn.functional.cross_entropy(self.layer(batch[0].flatten(1)), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=2 * self.step_size)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)] if self.decay else []


OWN = ("callbacks=checkpoint", "trainer.log_every_n_steps=1", "metric=test/loss", "~model")
OWN += (f"+model._target_={__name__}.OwnOptimizer",)


def test_a_modules_own_rate_and_a_new_seed_take_effect(tmp_path):
    train_here(tmp_path / "first", *OWN, "trainer.max_epochs=1")
    again = *OWN, "trainer.max_epochs=2", f"ckpt_path={tmp_path}/first/checkpoints/last.ckpt"
    lower = train_here(tmp_path / "lower", *again, "+model.step_size=0.01")
    assert list(logged_rates(tmp_path / "lower").values()) == pytest.approx([0.02] * 4)
    assert train_here(tmp_path / "seed", *again, "seed=2").metrics["noise"] != lower.metrics["noise"]


def test_a_scheduler_with_a_state_of_its_own_continues_and_refuses_another_rate(tmp_path):
    train_here(tmp_path / "first", *OWN, "+model.decay=true", "trainer.max_epochs=1")
    again = *OWN, "+model.decay=true", "trainer.max_epochs=2", f"ckpt_path={tmp_path}/first/checkpoints/last.ckpt"
    train_here(tmp_path / "same", *again)
    assert list(logged_rates(tmp_path / "same").values()) == pytest.approx([0.1] * 4)
    with pytest.raises(ValueError, match=r"model\.step_size=0\.01 .* saved state of ExponentialLR"):
        train_here(tmp_path / "lower", *again, "+model.step_size=0.01")
