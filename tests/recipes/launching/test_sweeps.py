"""Sweeps with Hydra's real sweepers and launchers: search direction, failed jobs, preemption, W&B names and SLURM."""

import logging
import os
import re
import runpy
import shlex
import signal
import sys
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import wandb
import yaml
from hydra import compose, initialize_config_dir
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, open_dict

from recipes.configuration.hydra_context import _as_current, hydra_job, with_current_hydra
from recipes.configuration.tables import compose_train
from recipes.images import Digits
from recipes.launching import processes, sweeps
from recipes.launching.search import check_choice
from recipes.storage.lines import read_numbers
from recipes.storage.record import Record
from recipes.training.ranks import started_outside
from tests.recipes import fake_slurm
from tests.recipes.data import write_tree
from tests.recipes.launching.starts import EXPERIMENTS, start
from tests.recipes.outputs import read_wandb
from tests.recipes.small_runs import CONF, TINY, command, finish, wait_until

pytestmark = pytest.mark.skipif(not (find_spec("optuna") and find_spec("submitit")), reason="needs the sweeps extra")

OPTUNA = ("hydra/sweeper=optuna", "data.held_out=0.1", "hydra.sweeper.sampler.seed=1", "hydra.sweeper.n_trials=4")
TWO_PROCESSES = ("experiment=digits/slowmo", "trainer.devices=2", "trainer.enable_progress_bar=false")


@pytest.fixture
def sweep_here(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command line of a sweep in this process, and returns exit code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCAL_RANK", "0")  # as under a launcher: the jobs start no worker processes
    monkeypatch.setattr(logging.root, "handlers", [])  # Hydra replaces them
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    monkeypatch.setattr(logging, "raiseExceptions", False)  # Optuna keeps the closed stream of an earlier test

    def run(*overrides: str) -> tuple[int | str | None, str]:
        words = ["train", "--multirun", *TINY, "trainer.max_epochs=1", "hydra.sweep.dir=runs/a", *overrides]
        monkeypatch.setattr(sys, "argv", words)
        code: int | str | None = 0
        with ExitStack() as at_exit:
            monkeypatch.setattr(sweeps, "atexit", type("AtExit", (), {"register": at_exit.callback}))
            try:
                runpy.run_path(str(CONF.parent / "recipes" / "train.py"), run_name="__main__")
            except SystemExit as error:
                code = error.code
        return code, "".join(capsys.readouterr())

    return run


def values(folder: Path) -> list[float]:
    return [Record.read(path.parent).value for path in sorted(folder.glob("*/result.json"))]


# Searches -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("objective", "best"),
    [(["metric=val/accuracy"], max), pytest.param(["metric=val/loss", "mode=min"], min, marks=pytest.mark.slow)],
)
def test_optuna_reports_the_best_trial_in_the_direction_of_mode(objective, best, sweep_here, tmp_path):
    code, output = sweep_here(*OPTUNA, *objective, "optimizer.lr=tag(log,interval(0.001,0.5))")
    assert code == 0, output
    found = values(tmp_path / "runs/a")
    assert len(found) == 4
    assert min(found) < max(found)
    assert yaml.safe_load((tmp_path / "runs/a/optimization_results.yaml").read_text())["best_value"] == best(found)


@pytest.mark.parametrize(
    ("steps_between_syncs", "error"),
    [(2, "NaN or infinite"), pytest.param(None, "The trial diverged", marks=pytest.mark.slow)],
)
def test_a_diverging_trial_fails_and_the_study_continues(steps_between_syncs, error, sweep_here, tmp_path):
    # With a single step the weights stay finite and no error is raised, but the loss is NaN.
    length = f"strategy.algorithm.sync_every={steps_between_syncs}" if steps_between_syncs else "trainer.max_steps=1"
    code, output = sweep_here(*OPTUNA, "metric=val/loss", "mode=min", length, "optimizer.lr=choice(1e30,0.1)")
    assert code == 0, output
    assert len(list(tmp_path.glob("runs/a/*/train.log"))) == 4
    assert re.search(rf"jobs? failed:\n#\d optimizer.lr=1e\+30\n.*{error}", output), output
    result = yaml.safe_load((tmp_path / "runs/a/optimization_results.yaml").read_text())
    assert result["best_params"] == {"optimizer.lr": 0.1}


SEARCH = ("hydra/sweeper=optuna", "data.held_out=0.1", "metric=val/accuracy", "optimizer.lr=interval(0.01,0.5)")
STORED = ("hydra.sweeper.storage=sqlite:///study.db", "hydra.sweeper.study_name=lr")


def finished_trials() -> list[float]:
    """Return the learning rates of the finished trials in the study of :data:`STORED`."""
    import optuna

    trials = optuna.load_study(study_name="lr", storage="sqlite:///study.db").trials
    return sorted(trial.params["optimizer.lr"] for trial in trials if trial.state.name == "COMPLETE")


def reported(output: str) -> list[float]:
    """Return the learning rates of the runs in the folders that the printed command for a report names."""
    _, *folders = shlex.split(re.search("slowmo-report .*", output)[0])
    runs = [path.parent for folder in folders for path in Path(folder).glob("*/result.json")]
    return sorted(Record.read(run).settings["optimizer.lr"] for run in runs)


def continuation(output: str) -> list[str]:
    """Return the arguments of the command with which an interrupted sweep has ended."""
    assert "Traceback" not in output
    return shlex.split(re.search("To continue the sweep.*: slowmo-train (.*)", output)[1])


def test_a_continued_study_keeps_its_trials_and_the_report_command_covers_all_its_folders(sweep_here):
    for folder in ("runs/a", "runs/a", "runs/b"):
        code, output = sweep_here(*SEARCH, *STORED, "hydra.sweeper.n_trials=1", f"hydra.sweep.dir={folder}")
        assert code == 0, output
    assert "The study has 2 finished trials, to which this command adds 1." in output
    assert len(finished_trials()) == 3
    assert reported(output) == finished_trials()


@pytest.mark.slow
def test_a_seeded_search_without_a_study_skips_the_trials_that_it_draws_again(sweep_here):
    for trials in (1, 2):
        _, output = sweep_here(*SEARCH, "hydra.sweeper.sampler.seed=1", f"hydra.sweeper.n_trials={trials}")
    assert output.count("Skipping") == 1
    assert len(set(reported(output))) == len(reported(output)) == 2


@pytest.mark.slow
def test_trials_whose_folders_have_one_name_do_not_replace_each_other(sweep_here):
    _, output = sweep_here(*SEARCH, "hydra.sweeper.n_trials=2", "hydra.sweep.subdir=seed_${oc.select:seed,'1'}")
    assert len(reported(output)) == 2


@pytest.mark.parametrize("study", [STORED, pytest.param((), marks=pytest.mark.slow)], ids=["stored", "in_memory"])
def test_an_interrupted_search_ends_with_the_command_that_completes_it(study, sweep_here, monkeypatch):
    def interrupt_second_trial(self, stage):
        if HydraConfig.get().job.num == 1:  # Optuna hears of the first only when both have ended
            raise KeyboardInterrupt

    seed = ["hydra.sweeper.sampler.seed=1"] if study else []
    with monkeypatch.context() as patches:
        patches.setattr(
            Digits,
            "setup",
            lambda self, stage, setup=Digits.setup: interrupt_second_trial(self, stage) or setup(self, stage),
        )
        patches.setattr(signal, "signal", lambda *_: None)  # Lightning would ignore Ctrl-C from now on
        code, output = sweep_here(*SEARCH, *study, *seed, "hydra.sweeper.n_trials=3", "hydra.sweep.dir=runs/${now:%f}")
    assert code != 0
    code, output = sweep_here(*continuation(output)[1:])
    assert code == 0, output
    assert len(set(reported(output))) == 3
    assert not study or reported(output) == finished_trials()


@pytest.mark.parametrize("study", [(), pytest.param(STORED, marks=pytest.mark.slow)], ids=["in_memory", "stored"])
def test_a_search_whose_trials_all_fail_ends_with_their_error(study, sweep_here):
    code, output = sweep_here(*SEARCH, *study, "hydra.sweeper.n_trials=2", "model.network.inputs=32")
    assert code == 1
    assert re.match("Every trial has failed, 2 of 2 with this error: .*shapes cannot", output.splitlines()[-1]), output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (
            [*OPTUNA, "metric=val/accuracy", "hydra.sweeper.direction=minimize"],
            "direction=minimize contradicts mode=max",
        ),
        ([*OPTUNA, "metric=val/loss"], "would maximize metric=val/loss. Set mode=min"),
        (["hydra/sweeper=optuna"], "on test data .* Set metric=val/accuracy data.held_out=0.1"),
        (["hydra/sweeper=optuna", "metric=val/accuracy"], "Set metric=val/accuracy data.held_out=0.1"),
        (["hydra/launcher=submitit_local", "hydra.launcher.tasks_per_node=2"], "2 copies .* set trainer.devices=2"),
        (["experiment=glob(digits/*)"], "matches nothing.* experiment=digits/ddp,digits/lean,"),
        (["trainer.max_steps=range(3,3)"], "has no values"),
        (
            ["optimizer.lr=0.1,0.2", "hydra.sweep.dir=runs/${now:%f}", "hydra.sweep.subdir=${seed}"],
            "lr=0.1 seed=1 and with optimizer.lr=0.2 seed=1 would both",
        ),
        (["logger=wandb", "+logger.wandb.id=mine"], "would make all runs one run"),
        (["hydra.sweep.dir=memory://runs"], "hydra.sweep.dir=memory://runs is a URL"),
    ],
)
def test_a_misconfigured_sweep_stops_before_its_first_job(overrides, message, sweep_here, tmp_path):
    code, _ = sweep_here(*overrides, "seed=1,2")
    assert re.search(message, code)
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("sweeper", "fix"),
    [
        ({"optim": {"maximize": False}}, "optim.maximize=True"),
        ({"ax_config": {"experiment": {"minimize": True}}}, "ax_config.experiment.minimize=False"),
    ],
)
def test_the_direction_of_nevergrad_and_ax_is_checked(sweeper, fix):
    with initialize_config_dir(str(CONF), version_base="1.3"):
        config = compose("train", ["metric=val/accuracy", "data.held_out=0.1"], return_hydra_config=True)
    with open_dict(config):
        config.hydra.mode, config.hydra.sweeper = "MULTIRUN", {"_target_": "plugin.Sweeper", **sweeper}
    with pytest.raises(ValueError, match=f"Set hydra.sweeper.{fix}"):
        check_choice(config, config.hydra)


def test_missing_data_of_a_later_job_are_named_before_the_first():
    sweep = start("--multirun", "data=digits,cifar10", "seed=${hydra:job.num}")
    assert "The job with data=cifar10 will fail. There is no data/cifar10" in sweep.warning
    assert list(sweep.starts) == [0]


INTERPOLATIONS = (
    "hydra.sweep.dir=runs/${hydra.runtime.choices.model}",
    "hydra.sweep.subdir=job_${hydra.job.num}",
    "+hydra.job.env_set.JOB=${hydra:job.num}",
    "hydra.sweeper.max_batch_size=7",
    "model.network.hidden=${hydra:sweeper.max_batch_size}",
    "optimizer.weight_decay='${.lr}'",
    "seed=${hydra:job.num}",
)


@pytest.mark.parametrize("words", [INTERPOLATIONS, (*OPTUNA, "metric=val/accuracy", *INTERPOLATIONS[:3])])
def test_a_sweep_with_interpolations_is_checked_before_its_first_job(words, sweep_here, tmp_path, monkeypatch):
    monkeypatch.delenv("LOCAL_RANK")
    code, _ = sweep_here("data=mnist,cifar10", "data.download=false", *words)
    assert "There is no data/cifar10" in code
    assert not (tmp_path / "runs").exists()


def test_a_sweep_with_interpolations_has_its_wandb_group_and_lists_its_failures(sweep_here, tmp_path):
    _, output = sweep_here("optimizer.lr=0.1,1e30", "strategy.algorithm.sync_every=2", *INTERPOLATIONS)
    assert "1 job failed:\n#1 optimizer.lr=1e+30\n" in output
    assert os.environ["WANDB_RUN_GROUP"] == "runs_mlp"
    settings = Record.read(tmp_path / "runs/mlp/job_0").settings
    assert (settings["optimizer.weight_decay"], settings["model.network.hidden"]) == (0.1, 7)


def test_a_sweep_suggests_one_report_of_all_its_jobs(sweep_here):
    _, output = sweep_here("seed=1,2")
    assert re.findall("slowmo-report .*", output) == ["slowmo-report runs/a"]


@pytest.mark.slow
def test_a_sweep_over_a_glob_with_folders_named_by_its_keys_runs_every_job(sweep_here, tmp_path):
    code, output = sweep_here("strategy=glob([sgp,dpsgd])", "hydra.sweep.subdir=${hydra.runtime.choices.strategy}")
    assert code == 0, output
    assert {path.parent.name for path in tmp_path.glob("runs/a/*/result.json")} == {"sgp", "dpsgd"}


def test_relative_data_are_found_by_the_check_and_by_a_job_that_changes_its_folder(sweep_here, tmp_path, monkeypatch):
    write_tree(tmp_path / "images", train=2, held_out=1)
    words = ["data=cifar10", "model=strided_cnn", "data.batch_size=2", "data.cache=cache", "hydra.job.chdir=true"]
    code, output = sweep_here(*words, "data.root=images")
    assert code == 0, output
    assert Record.read(tmp_path / "runs/a/0").settings["data.root"] == "images"
    assert list(tmp_path.rglob("cache")) == [tmp_path / "cache"]
    monkeypatch.delenv("LOCAL_RANK")
    monkeypatch.setattr(processes, "start_workers", lambda *_: None)
    _, output = sweep_here(*words, "data.root=images,../../../images,absent")  # the second starts in the job's folder
    assert re.findall(r"Warning: (.*?)\. This", output) == [
        f"The job with data.root=absent will fail. There is no {tmp_path}/absent"
    ]


def test_each_run_of_a_sweep_extends_the_wandb_id_of_the_environment(sweep_here, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_ID", "job7")
    try:
        wandb.teardown()  # W&B reads the environment again
        code, output = sweep_here("logger=wandb", "seed=1,2")
    finally:
        wandb.teardown()
    assert code == 0, output
    ids = {path.stem for path in tmp_path.glob("runs/a/*/wandb/offline-run-*/run-job7-*.wandb")}
    assert len(ids) == 2


def test_the_folder_of_a_run_is_refused_as_a_url_and_may_use_hydra_and_the_home_folder():
    refused = start("hydra.run.dir=memory://bucket/${hydra:runtime.choices.model}")
    assert "hydra.run.dir=memory://bucket/mlp is a URL" in refused.output
    assert not refused.has_jobs
    (run,) = start("hydra.run.dir=~/${hydra:runtime.choices.model}").starts.values()
    assert run.folder.endswith("/home/mlp")


@pytest.mark.slow
def test_a_search_over_experiments_takes_their_keys_and_their_direction():
    words = ["experiment=text/ddp,text/slowmo", "metric=val/loss", "data.length=32", "hydra.sweeper.n_trials=2"]
    search = start("--multirun", *OPTUNA, *words)
    assert [trial.run["data"]["length"] for trial in search.starts.values()] == [32, 32], search.output
    assert "Directions: ['minimize']" in search.output


@pytest.mark.slow
def test_a_search_starts_although_the_middle_of_an_interval_cannot_run():
    search = start("--multirun", *OPTUNA, "metric=val/accuracy", "data.batch_size=int(tag(log,interval(4,2048)))")
    assert "data.batch_size=1026 will fail" in search.warning
    assert search.starts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["experiment=glob([1e*,20*])"], "It reads this experiment as a number"),
        (["experiment=digits/ddp,text/ddp", "data.length=32"], "digits/ddp. It has no data.length"),
        (["strategy=sgp,osgp", "hydra.sweep.subdir=${run.model}"], "would both train in"),
    ],
)
def test_a_sweep_is_refused_for_a_later_job(words, message):
    sweep = start("--multirun", *words)
    assert not sweep.has_jobs
    assert message in sweep.output


VARIABLE_AT_IMPORT = os.environ.get("OF_EXPERIMENT")


class NotesVariable(Digits):
    """Writes down the value that a variable had when the workers' modules were imported, and its present one."""

    def setup(self, stage):
        super().setup(stage)
        values = f"{VARIABLE_AT_IMPORT} {os.environ.get('OF_EXPERIMENT')}"
        Path(HydraConfig.get().runtime.output_dir, "variable").write_text(values)


@pytest.mark.slow
@pytest.mark.processes
def test_the_workers_of_a_job_have_only_the_variables_of_its_own_experiment(tmp_path):
    (tmp_path / "conf/experiment").mkdir(parents=True)
    (tmp_path / "conf/experiment/variable.yaml").write_text(f"# @package _global_\n{EXPERIMENTS['variable']}")
    words = ["--config-dir=conf", "--multirun", "experiment=variable,digits/slowmo", "hydra.sweep.dir=runs", *TINY]
    words += ["trainer.max_epochs=1", f"data._target_={__name__}.NotesVariable"]
    code, output = finish(command("train", tmp_path, *words))
    assert code == 0, output
    assert [(tmp_path / f"runs/{job}/variable").read_text() for job in "01"] == ["007 007", "None None"]


def test_a_variable_from_the_number_of_a_job_is_text_in_its_workers():
    config = compose_train(["+hydra.job.env_set.JOB=${hydra:job.num}", "hydra.job.num=3"])
    with _as_current(config):
        for_workers = with_current_hydra(DictConfig({}))
    with hydra_job(for_workers):
        assert os.environ["JOB"] == "3"


def test_names_that_look_like_numbers_reach_wandb_as_text(sweep_here, tmp_path):
    try:
        code, output = sweep_here(
            "logger=wandb", "sweep_name=20270103", "logger.wandb.project=2024", "logger.wandb.tags=[7]"
        )
    finally:
        wandb.teardown()
    assert code == 0, output
    (path,) = tmp_path.glob("runs/a/0/wandb/offline-run-*/run-*.wandb")
    run = next(record.run for record in read_wandb(path) if record.WhichOneof("record_type") == "run")
    assert (run.run_group, run.project, list(run.tags)) == ("20270103", "2024", ["7"])


# Failed jobs and W&B --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_restarted_sweep_skips_finished_jobs_and_lists_only_its_own_failures(sweep_here, tmp_path):
    code, output = sweep_here("optimizer.lr=0.1,1e30", "strategy.algorithm.sync_every=2", "hydra.job.chdir=true")
    assert code == 1
    assert "1 job failed:\n#1 optimizer.lr=1e+30\n" in output
    finished = (tmp_path / "runs/a/0/result.json").read_text()
    code, output = sweep_here("optimizer.lr=0.1,0.2", "strategy.algorithm.sync_every=2")
    assert code == 0
    assert output.count("Skipping") == 1
    assert "failed" not in output
    assert (tmp_path / "runs/a/0/result.json").read_text() == finished
    assert Record.read(tmp_path / "runs/a/1").settings["optimizer.lr"] == 0.2


@pytest.mark.slow
@pytest.mark.processes
def test_each_job_has_its_log_and_its_wandb_run_and_failures_are_listed(tmp_path):
    overrides = ["trainer.max_epochs=1", "optimizer.lr=1e30,1e31,0.1", "logger=wandb", "hydra.sweep.dir=runs/a"]
    code, output = finish(command("train", tmp_path, "--multirun", *TWO_PROCESSES, *overrides))
    assert code == 1
    listed = output[output.index("2 jobs failed:") :]
    assert re.findall(r"^#.*", listed, re.M) == ["#0 optimizer.lr=1e+30", "#1 optimizer.lr=1e+31"]
    assert listed.count("NaN or infinite") == 2
    assert "Traceback" not in output
    logs = [(tmp_path / f"runs/a/{job}/train.log").read_text() for job in range(3)]
    assert all("Traceback" in log and "NaN or infinite" in log for log in logs[:2])
    assert "44 steps on 2 workers" in logs[2]
    assert "Traceback" not in logs[2]
    runs = []
    for path in sorted(tmp_path.glob("runs/a/*/wandb/offline-run-*/run-*.wandb")):
        records = {record.WhichOneof("record_type"): record for record in read_wandb(path)}
        runs.append((records["run"].run.display_name, records["run"].run.run_group, records["exit"].exit.exit_code))
    assert runs == [
        ("slowmo_lr_1e+30_seed_1", "runs_a", 1),
        ("slowmo_lr_1e+31_seed_1", "runs_a", 1),
        ("slowmo_lr_0.1_seed_1", "runs_a", 0),
    ]


# Preemption -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_the_whole_sweep_and_the_printed_command_resumes_it(stop, tmp_path):
    words = ["--multirun", *TWO_PROCESSES, "callbacks=checkpoint", "hydra.sweep.dir=runs", "trainer.max_epochs=10,1"]
    first, last = command("train", tmp_path, *words), tmp_path / "runs/0/checkpoints/last.ckpt"
    try:
        wait_until(lambda: last.exists() or first.poll() is not None)
    finally:
        first.send_signal(stop)
    code, output = finish(first)
    assert code == 128 + stop, output
    assert not (tmp_path / "runs/1").exists()
    saved = torch.load(last)["global_step"]
    assert 0 < saved < 10 * 44
    code, output = finish(command("train", tmp_path, *continuation(output)))
    assert code == 0, output
    assert [Record.read(tmp_path / "runs" / job).steps for job in "01"] == [10 * 44, 44]
    assert min(row["step"] for row in read_numbers(tmp_path / "runs/0/csv/metrics.csv")) >= saved - 1


# Launchers ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("launcher", ["joblib", "submitit_local"])
@pytest.mark.usefixtures("ordinary_python")
def test_a_launcher_runs_jobs_of_two_workers_and_reports_their_failures(launcher, tmp_path):
    overrides = [f"hydra/launcher={launcher}", "trainer.max_epochs=1", "optimizer.lr=0.1,1e30", "hydra.sweep.dir=runs"]
    code, output = finish(command("train", tmp_path, "--multirun", *TWO_PROCESSES, *overrides))
    assert code == 1, output
    assert re.search(r"1 job failed:\n#1 optimizer.lr=1e\+30\n.*NaN or infinite", output), output
    record = Record.read(tmp_path / "runs/0")
    assert (record.workers, record.steps) == (2, 44)
    assert "44 steps on 2 workers" in (tmp_path / "runs/0/train.log").read_text()


class Killed(Digits):
    """Kills the second job of a sweep, as SLURM does when a job exceeds its memory."""

    def prepare_data(self):
        if HydraConfig.initialized() and HydraConfig.get().job.num == 1:  # only the job's own process has one
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("ordinary_python")
def test_a_killed_job_ends_a_study_and_its_storage_keeps_the_finished_trials(tmp_path):
    import optuna

    storage = f"sqlite:///{tmp_path}/study.db"
    study = [f"hydra.sweeper.storage={storage}", "hydra.sweeper.study_name=lr", "hydra.sweeper.n_jobs=1"]
    trial = [*TINY, "trainer.max_epochs=1", f"data._target_={__name__}.Killed", "optimizer.lr=interval(0.01,0.5)"]
    words = ["--multirun", *OPTUNA, *study, "metric=val/accuracy", "hydra/launcher=submitit_local", *trial]
    code, output = finish(command("train", tmp_path, *words))
    assert code != 0
    assert "UncompletedJobError" in output
    assert [trial.state.name for trial in optuna.load_study("lr", storage).trials] == ["COMPLETE", "RUNNING"]


@pytest.mark.parametrize(("step", "is_task"), [(None, False), ("0", True), ("4294967290", False)])
def test_only_a_task_of_srun_is_a_worker(step, is_task, monkeypatch):
    """Without a step it is a batch script, and the large step id is salloc's shell: both start their own workers."""
    for name, value in (fake_slurm.batch_environment(4) | ({"SLURM_STEP_ID": step} if step else {})).items():
        monkeypatch.setenv(name, value)
    assert started_outside() == is_task
