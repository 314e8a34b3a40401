"""Experiments with all their workers in one process: configurations, tuning on held-out images, predicted seconds."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hydra.utils import instantiate

from lightning_slowmo import Quantized
from lightning_slowmo.costs.model import costs_on
from recipes import tune
from recipes.configuration.simulated import simulated
from recipes.configuration.tables import TABLES, chosen
from recipes.images import Digits
from recipes.launching.jobs import Job, composed
from recipes.report.__main__ import main as report
from recipes.report.plots import draw
from recipes.report.predicted import Network
from recipes.report.runs import Group, Problem, Run
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main as reproduce
from recipes.reproduce.pool import _train
from recipes.storage.record import Record
from recipes.tracking.logs import IN_TABLE
from tests.recipes.outputs import record


def configured(*overrides):
    return simulated(composed(Job("", Path("folder"), overrides)))


def test_a_paper_s_row_has_the_paper_s_number_of_workers():
    config = configured("experiment=cifar10/slowmo_local_sgd", "trainer=simulated")
    assert config.strategy._target_ == "lightning_slowmo.SimulatedStrategy"
    assert (config.strategy.workers, config.trainer.devices, config.trainer.num_nodes) == (32, 1, 1)
    assert config.strategy.algorithm.sync_every == 12
    assert "workers" not in config.trainer
    assert (
        configured("experiment=cifar10/slowmo_local_sgd", "trainer=simulated", "trainer.workers=8").strategy.workers
        == 8
    )


def test_simulated_ddp_uses_the_allreduce_algorithm():
    config = configured("experiment=digits/ddp", "trainer=simulated")
    assert config.strategy.algorithm._target_ == "lightning_slowmo.AllReduce"


def test_other_trainers_are_left_alone():
    assert configured("experiment=digits/slowmo").strategy._target_ == "lightning_slowmo.SlowMoStrategy"


def test_options_that_need_processes_are_refused():
    with pytest.raises(ValueError, match=r"strategy.processes_per_worker needs processes"):
        configured("experiment=digits/slowmo", "trainer=simulated", "strategy.processes_per_worker=all")
    with pytest.raises(ValueError, match="use strategy=slowmo"):
        configured("experiment=text/slowmo_fsdp", "trainer=simulated")
    with pytest.raises(ValueError, match="does not determine the number of workers"):
        configured("experiment=digits/slowmo", "trainer=simulated", "trainer.devices=auto")


class Fitting:
    global_rank, world_size = 0, 1
    strategy = SimpleNamespace(root_device=torch.device("cpu"))


def test_images_that_are_held_out_are_validated_and_not_trained_on():
    data = Digits(batch_size=16, held_out=300)
    data.trainer = Fitting()
    data.setup("fit")
    train, val, test = (data.images[f"{part}_images"] for part in ("train", "val", "test"))
    every = Digits()
    every.trainer = Fitting()
    every.setup("fit")
    assert len(val) == 300
    assert len(train) + 300 == len(every.images["train_images"])
    assert torch.equal(test, every.images["test_images"])
    assert torch.equal(every.images["val_images"], test)
    both = torch.cat([train, val]).flatten(1).double().sum(1).sort().values
    assert torch.equal(both, every.images["train_images"].flatten(1).double().sum(1).sort().values)
    with pytest.raises(ValueError, match="held_out must be at least 0"):
        Digits(held_out=10**6)._split(every.read())
    tenth = Digits(held_out=0.1)._split(every.read())
    assert len(tenth["val_images"]) == round(0.1 * len(every.images["train_images"]))


def test_a_row_is_tuned_over_the_keys_of_its_configuration(tmp_path):
    rows = {row.name: row for row in chosen(TABLES["digits"], "digits_(ddp|slowmo)$")}
    grid = ("optimizer.lr=0.1,0.2", "strategy.algorithm.slow_momentum=0.3,0.5,0.7")
    found = {name: tune.trials(row, grid, [1, 2], tmp_path, ()) for name, row in rows.items()}
    assert {name: len(trials) for name, trials in found.items()} == {"digits_ddp": 2, "digits_slowmo": 6}
    folders = {job.folder for trials in found.values() for trial in trials for job in trial.jobs}
    assert len(folders) == 2 * (2 + 6)
    assert (
        len(tune.trials(rows["digits_ddp"], ("trainer.gradient_clip_val=1,2",), [1], tmp_path, ())) == 2
    )  # null so far


def test_the_best_mean_over_the_seeds_is_chosen_and_failures_never_are(tmp_path):
    (row,) = chosen(TABLES["digits"], "digits_ddp")
    found = tune.trials(row, ("optimizer.lr=0.1,0.2,0.3,0.4",), [1, 2], tmp_path, ())
    for trial, values in zip(found, [(80.0, 82.0), (90.0, 70.0), (float("nan"), 99.0), (99.0,)], strict=True):
        for job, value in zip(trial.jobs, values, strict=False):
            record(value=value, overrides=list(job.overrides)).write(job.folder)
    best = tune.summary(found)["digits_ddp"]
    assert best["overrides"] == ["optimizer.lr=0.1"]
    assert best["score"] == 81.0
    assert best["runs"] == 7
    assert len(best["scores"]) == 4


def test_the_search_extends_its_grid_until_the_best_learning_rate_is_inside(tmp_path, monkeypatch):
    scores = {0.1: 70.0, 0.2: 80.0, 0.4: 82.0, 0.8: 83.0, 1.6: 60.0}

    def train_all(jobs, _):
        for job in jobs:
            settings = dict(each.split("=", 1) for each in job.overrides)
            value = scores[float(settings["optimizer.lr"])] + float(settings["strategy.algorithm.slow_momentum"])
            record(value=value, overrides=list(job.overrides)).write(job.folder)

    monkeypatch.setattr(tune, "train_all", train_all)
    grid = ["--grid", "optimizer.lr=0.1,0.2", "--grid", "strategy.algorithm.slow_momentum=0.5,0.7"]
    asked = ["digits", "--rows", "digits_slowmo$", *grid, "--seeds", "101,102", "--folder", str(tmp_path)]
    for more, best, runs in (("0", "0.2", 8), ("1", "0.4", 10), ("4", "0.8", 14)):
        tune.main([*asked, "--beyond", more])
        tuned = json.loads((tmp_path / "digits" / "tuned.json").read_text())["digits_slowmo"]
        assert tuned["overrides"] == [f"optimizer.lr={best}", "strategy.algorithm.slow_momentum=0.7"]
        assert tuned["runs"] == runs == 2 * len(tuned["scores"])


def test_a_search_of_some_rows_keeps_the_results_of_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(tune, "train_all", lambda jobs, _: [pool._train(job) for job in jobs])  # in this process
    monkeypatch.setenv(IN_TABLE, "1")
    short = ["--workers", "2", "--beyond", "0", "--folder", str(tmp_path), "trainer.max_steps=2"]
    tune.main(["digits", "--rows", "ddp", "--grid", "optimizer.lr=0.1", *short])
    tune.main(["digits", "--rows", "local", "--grid", "optimizer.lr=0.2", *short])
    tuned = json.loads((tmp_path / "digits" / "tuned.json").read_text())
    assert {name: row["overrides"] for name, row in tuned.items()} == {
        "digits_ddp": ["optimizer.lr=0.1"],
        "digits_local_sgd": ["optimizer.lr=0.2"],
    }


@pytest.mark.parametrize(
    ("table", "options", "held_out"),
    [("cifar10_scaled", [], 0.1), ("cifar10_fit", [], 47_696), ("cifar10_fit", ["--held-out", "0.5"], 0.5)],
)
def test_trials_keep_an_experiments_own_subset_of_training_images(table, options, held_out, tmp_path, monkeypatch):
    found = []

    def train_all(jobs, _):
        for job in jobs:
            found.append(composed(job).data.held_out)
            record(overrides=list(job.overrides)).write(job.folder)

    monkeypatch.setattr(tune, "train_all", train_all)
    monkeypatch.setattr(tune, "check_data", lambda _: None)
    tune.main([table, "--rows", "sgp", "--grid", "optimizer.lr=0.1", "--folder", str(tmp_path), *options])
    assert found == [held_out]


def test_slower_links_take_longer_and_a_simulated_step_is_that_of_one_worker(tmp_path):
    group = Group((Run(tmp_path, record(), {}),))
    assert Network(1e8, 1e-9).seconds_per_step(group) == pytest.approx(0.01 + 8 * 1e5 / 1e8)  # 1 MB in 10 steps
    assert Network(1e8, 1e-3).seconds_per_step(group) > 0.0181
    real = Group((Run(tmp_path, record(overrides=[]), {}),))
    assert Network(1e8, 1e-9).seconds_per_step(real) is None
    syncs = costs_on("gpu")["slowmo"].per_step(real.record.parameters, 12, 12)
    assert Network(1e8, 1e-9, step=0.02).seconds_per_step(real) == pytest.approx(0.028 + syncs)
    unknown = Group((Run(tmp_path, record(label="slowmo_fsdp"), {}),))
    assert Network(1e8, 1e-9).seconds_per_step(unknown) is None


@pytest.mark.parametrize(
    ("overrides", "seconds"),
    [(["trainer=simulated"], "seconds of all workers in one process"), ([], "seconds of training")],
)
@pytest.mark.usefixtures("without_rendering")
def test_a_plot_says_whether_its_seconds_are_measured_or_estimated(overrides, seconds, tmp_path):
    history = {step: {"val/accuracy": 90.0 + step, "progress/seconds": step / 10} for step in (4, 9)}
    group = Group((Run(tmp_path, record(overrides=overrides), history),))
    captions = [picture.caption for picture in draw(Problem((group,)), "val/accuracy")]
    assert captions == ["val/accuracy over optimizer steps", f"val/accuracy over {seconds}"]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("without_rendering")
def test_tuned_rows_are_trained_and_reported(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    few = ["trainer.max_epochs=1", "data.batch_size=8"]
    grid = ["--grid", "optimizer.lr=0.01,0.3", "--beyond", "0"]
    tune.main(["digits", "--rows", "local", *grid, "--workers", "4", "--held-out", "200", "--folder", "tune", *few])
    tuned = json.loads((tmp_path / "tune/digits/tuned.json").read_text())
    assert tuned["digits_local_sgd"]["overrides"] == ["optimizer.lr=0.3"]
    assert tuned["digits_local_sgd"]["command"].startswith("slowmo-tune digits --rows local --grid")
    arguments = [
        "digits",
        "--rows",
        "local",
        "--launch",
        "simulated",
        *["--workers", "4", "--parallel", "2", "--seeds", "1"],
    ]
    # One pool of processes is enough: these runs stay in this one.
    monkeypatch.setattr(
        "recipes.reproduce.__main__.train_all",
        lambda jobs, processes: [j.name for j in jobs if not j.done and _train(j)],
    )
    reproduce([*arguments, "--folder", "final", "--tuned", "tune/digits/tuned.json", *few])
    assert "local_sgd" in capsys.readouterr().out
    [written] = (tmp_path / "final").rglob("result.json")
    made = Record.read(written.parent)
    assert made.workers == made.settings["strategy.workers"] == 4
    assert made.settings["optimizer.lr"] == 0.3
    reproduce([*arguments, "--folder", "final", "--tuned", "tune/digits/tuned.json", *few])
    assert "already finished" in capsys.readouterr().out
    conflict = r"seed_1 has a run with optimizer\.lr=0\.3; this command has optimizer\.lr=0\."
    with pytest.raises(SystemExit, match=conflict):
        reproduce([*arguments, "--folder", "final", *few])
    report(["final", "--bandwidth", "10mbit"])
    assert "predicted ms per step, 10 Mbit/s and 0.2 ms" in capsys.readouterr().out
    assert (tmp_path / "final/report/over_predicted_seconds.png").is_file()
    with pytest.raises(SystemExit):
        reproduce([*arguments[:2], "sgp", *arguments[3:], "--tuned", "tune/digits/tuned.json"])
    assert "has no choice for" in capsys.readouterr().err


def test_a_job_is_composed_as_the_command_line_would(tmp_path):
    config = composed(Job("a", tmp_path, ("experiment=digits/slowmo", "seed=3", "hydra.mode=RUN")))
    assert (config.seed, config.run.folder, config.run.strategy) == (3, str(tmp_path), "slowmo")
    assert config.run.overrides == ["experiment=digits/slowmo", "seed=3"]


def test_error_feedback_reaches_simulated_workers():
    quantized = "experiment=digits/slowmo", "strategy=quantized"
    config = configured(*quantized, "trainer=simulated", "trainer.workers=2", "strategy.error_feedback=true")
    assert instantiate(config.strategy.algorithm) == Quantized(error_feedback=True)
