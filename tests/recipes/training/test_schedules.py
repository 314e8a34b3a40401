"""The logged learning rates of whole runs, however their length is given, and of runs that version 0.10 started."""

import tarfile
from functools import partial
from pathlib import Path

import lightning as L
import pytest
import torch
from omegaconf import OmegaConf
from torch.utils.data import DataLoader, IterableDataset

from recipes.configuration.settings import EARLIER_WARM_UP
from recipes.configuration.simulated import resolved
from recipes.images import ImageClassifier
from recipes.launching.jobs import Job, composed
from recipes.launching.kept_settings import with_kept_settings
from recipes.report.runs import find, group
from recipes.storage.record import Record
from recipes.storage.run_folder import saved_config
from recipes.training import job, schedules
from tests.recipes.outputs import logged_rates
from tests.recipes.small_runs import train_here

MILESTONES = (
    *("schedule=milestones", "schedule.warmup_epochs=1", "schedule.warmup_from=0.2", "schedule.drops=[0.5,0.75]"),
    *("optimizer.lr=0.1", "trainer.log_every_n_steps=1", "trainer.limit_val_batches=0", "model.network.hidden=4"),
)

RATES = [0.04, 0.06, 0.08, 0.1, 0.1, 0.1, 0.01, 0.01, 0.01, 0.001, 0.001, 0.001]
"""Of four epochs of three steps: one epoch of warm-up, and drops after a half and three quarters."""


@pytest.mark.parametrize(
    "length",
    [
        "trainer.limit_train_batches=3 trainer.max_epochs=4",
        "trainer.limit_train_batches=3 trainer.max_epochs=-1 trainer.max_steps=12",
        "trainer.limit_train_batches=3 trainer.max_epochs=null trainer.max_steps=12",
        "trainer.limit_train_batches=3 trainer.max_epochs=9 trainer.max_steps=12",
        "trainer.limit_train_batches=3 trainer.max_epochs=4 trainer.max_steps=99",
        "trainer.limit_train_batches=7 trainer.accumulate_grad_batches=3 trainer.max_epochs=4",
        "trainer.limit_train_batches=7 trainer.accumulate_grad_batches=3 trainer.max_epochs=-1 trainer.max_steps=12",
        "trainer.limit_train_batches=0.08 trainer.max_epochs=-1 trainer.max_steps=12",  # of 44
        "trainer.limit_train_batches=null trainer.workers=4 data.batch_size=100 trainer.max_epochs=-1 "
        "trainer.max_steps=12",  # 1,438 images
    ],
)
def test_a_schedule_has_the_same_rates_however_the_length_is_given(length, tmp_path):
    train_here(tmp_path, *MILESTONES, *length.split())
    assert list(logged_rates(tmp_path).values()) == pytest.approx(RATES)


class Stream(IterableDataset):
    def __iter__(self):
        return ((torch.zeros(2), 0) for _ in range(5))


def rates_on_a_stream(schedule, **length) -> list[float]:
    rates = []
    note = L.pytorch.callbacks.LambdaCallback(
        on_train_batch_start=lambda trainer, *_: rates.append(trainer.optimizers[0].param_groups[0]["lr"])
    )
    module = ImageClassifier(torch.nn.Sequential(torch.nn.Linear(2, 2)), partial(torch.optim.SGD, lr=0.1), schedule)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    L.Trainer(accelerator="cpu", callbacks=[note], **quiet, **length).fit(module, DataLoader(Stream()))
    return rates


@pytest.mark.parametrize(
    ("schedule", "length", "message"),
    [
        (schedules.constant, {"max_epochs": -1}, "needs an end"),
        (schedules.cosine, {"max_epochs": -1, "max_time": "00:01:00:00"}, "needs an end in steps.* schedule=constant"),
        (schedules.cosine, {"max_epochs": 2}, "needs the number of steps.* trainer.max_steps"),
        (partial(schedules.milestones, warmup_epochs=0), {"max_epochs": 2}, "needs the number of steps"),
        (schedules.milestones, {"max_steps": 8}, "warmup_epochs=5 would never end.* trainer.limit_train_batches"),
        (partial(schedules.cosine, warmup_epochs=1), {"max_steps": 8, "max_epochs": 2}, "would never end"),
    ],
)
def test_a_length_that_cannot_be_known_is_an_error(schedule, length, message):
    with pytest.raises(ValueError, match=message):
        rates_on_a_stream(schedule, **length)


def test_a_stream_trains_if_its_schedule_has_the_lengths_that_it_needs():
    assert rates_on_a_stream(schedules.constant, max_epochs=1) == [0.1] * 5
    assert rates_on_a_stream(partial(schedules.inverse_sqrt, warmup_steps=1), max_epochs=1)[4] == pytest.approx(0.05)
    assert rates_on_a_stream(schedules.cosine, max_steps=2) == pytest.approx([0.1, 0.05])
    warm = partial(schedules.milestones, warmup_epochs=1, warmup_from=0.2)
    assert rates_on_a_stream(warm, max_epochs=4, limit_train_batches=3) == pytest.approx(RATES)


def test_a_time_limit_alone_ends_a_run_whose_schedule_needs_no_length():
    assert rates_on_a_stream(schedules.constant, max_epochs=-1, max_time={"seconds": 0}, min_epochs=1) == [0.1] * 5


@pytest.fixture
def runs_of_0_10(tmp_path) -> Path:
    """Folders of version 0.10. In each row, ``seed_1`` has finished, and ``seed_2`` was interrupted in its warm-up.

    ``whole`` is the run of ``seed_2`` without the interruption.
    """
    with tarfile.open(Path(__file__).parent.with_name("warm_ups_of_0.10.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def overrides_of(folder: Path) -> tuple[str, ...]:
    return tuple(saved_config(folder)["run"]["overrides"])


def configuration(folder: Path, *overrides: str):
    return with_kept_settings(resolved(composed(Job("", folder, overrides))), keeps_finished=True)[0]


def train(folder: Path, *overrides: str) -> Record:
    return job.run(configuration(folder, *overrides))


@pytest.mark.parametrize("row", ["steps", "accumulation"])
def test_a_run_that_0_10_started_resumes_at_the_rates_that_it_had(row, runs_of_0_10, monkeypatch):
    run, whole = runs_of_0_10 / row / "seed_2", runs_of_0_10 / row / "whole"
    words, step = overrides_of(run), ImageClassifier.training_step
    with monkeypatch.context() as patch:  # the second resume is from a checkpoint of this version
        patch.setattr(ImageClassifier, "training_step", lambda m, *a: step(m, *a) if m.global_step < 7 else 1 / 0)
        with pytest.raises(ZeroDivisionError):
            train(run, *words)
    record = train(run, *words)
    assert (run / "train.log").read_text().count("Resuming from") == 2
    assert logged_rates(run) == logged_rates(whole)
    assert record.metrics["test/loss"] == pytest.approx(Record.read(whole).metrics["test/loss"], rel=1e-4)
    assert EARLIER_WARM_UP in record.settings


def test_a_copied_checkpoint_of_0_10_keeps_its_rates_unless_the_run_sets_others(runs_of_0_10, capsys):
    run, copy = runs_of_0_10 / "steps/seed_2", runs_of_0_10 / "copy.ckpt"
    (run / "checkpoints/last.ckpt").rename(copy)
    train(runs_of_0_10 / "same", *overrides_of(run), f"ckpt_path={copy}")
    assert list(logged_rates(runs_of_0_10 / "same").values()) == pytest.approx([0.02] * 3 + [0.002] * 3 + [2e-4] * 3)
    assert "its warm-up never ends" in capsys.readouterr().out
    train(runs_of_0_10 / "other", *overrides_of(run), f"ckpt_path={copy}", "optimizer.lr=0.07")
    rates = logged_rates(runs_of_0_10 / "other")
    assert rates[5] == pytest.approx(0.07 * (0.2 + 0.8 * 6 / 7))


def test_further_seeds_of_a_row_that_0_10_started_have_its_rates_and_join_it_in_the_report(runs_of_0_10):
    row = runs_of_0_10 / "steps"
    words = [word for word in overrides_of(row / "seed_1") if not word.startswith("seed=")]
    train(row / "seed_3", *words, "seed=3")
    assert logged_rates(row / "seed_3") == logged_rates(row / "seed_1")
    train(runs_of_0_10 / "new", *words, "seed=4")
    (problem,), _ = group(find([row, runs_of_0_10 / "new"])[0])
    assert sorted(list(each.values) for each in problem.groups) == [[1, 2, 3], [4]]


def test_a_finished_run_without_its_warm_up_does_not_count_as_a_trial_with_one(runs_of_0_10):
    run = runs_of_0_10 / "steps/seed_1"
    words = overrides_of(run)
    assert Job("", run, words, keeps_settings=True).done
    with pytest.raises(SystemExit, match="whose warm-up never ended"):
        assert Job("", run, words).done


def test_a_row_of_a_scaled_table_that_0_10_started_keeps_its_rate_and_its_osgp(runs_of_0_10):
    run = runs_of_0_10 / "cifar10_scaled_osgp/seed_1"
    config = OmegaConf.to_container(configuration(run, *overrides_of(run)))
    assert config["optimizer"]["lr"] == 0.32
    assert config["callbacks"]["earlier_warm_up"] == {"_target_": "recipes.storage.migrations.warm_ups.EndlessWarmUp"}
    assert config["strategy"]["algorithm"] == saved_config(run)["strategy"]["algorithm"]
