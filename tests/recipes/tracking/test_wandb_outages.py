"""Online logging with W&B's real client: to a healthy server, and to one that is away or refuses the run."""

import re
import shlex
import subprocess
import warnings
from contextlib import redirect_stderr
from io import StringIO

import pytest
import wandb
from lightning.pytorch.loggers import WandbLogger
from lightning.pytorch.utilities import rank_zero_only

from recipes.images import ImageClassifier
from recipes.storage.record import Record
from recipes.tracking import wandb_runs
from tests.harness import busy
from tests.preloaded import python
from tests.recipes.small_runs import command, finish, train_here
from tests.recipes.tracking.wandb_server import FAULTS, HISTORY, SUMMARY, WandbServer

slow = pytest.mark.slow

ONLINE = ("logger=wandb", "logger.wandb.offline=false", "callbacks=checkpoint")
SHORT_START, SHORT_END = (f"+logger.wandb.settings.{name}_timeout=2" for name in ("init", "finish"))
UPLOAD = re.compile(r"to upload them: (wandb sync .*)")


@pytest.fixture
def server(tmp_path, monkeypatch):
    wandb.teardown()  # the client reads the environment once
    monkeypatch.chdir(tmp_path)  # where `wandb sync` writes its own log
    with WandbServer() as server:
        for name, value in (server.environment(tmp_path) | {"WANDB_SILENT": "true"}).items():
            monkeypatch.setenv(name, value)
        yield server
        wandb.teardown()


def train(folder, epochs, *overrides):
    """Train or resume until an epoch, and return the warnings and printed lines about W&B."""
    last = folder / "checkpoints/last.ckpt"
    resume = [f"ckpt_path='{last}'"] if last.exists() else []
    with warnings.catch_warnings(record=True) as caught, redirect_stderr(StringIO()) as printed:
        warnings.simplefilter("always")
        record = train_here(folder, *ONLINE, f"trainer.max_epochs={epochs}", *resume, *overrides)
    assert record.steps == 4 * epochs
    lines = [*(str(each.message) for each in caught), *printed.getvalue().splitlines()]
    return "\n".join(line for line in lines if "W&B" in line and not line.startswith("wandb:"))


def upload(server, output):
    """Repair the server, and run the commands that a run or a sweep has printed."""
    server.fault = None
    for line in UPLOAD.findall(output):
        subprocess.run([python(), "-m", *shlex.split(line)], check=True, timeout=120 * busy())


def assert_complete(run, folder):
    """Assert that the server has each epoch once, the result, and the status of a finished run."""
    record = Record.read(folder)
    assert [row["epoch"] for row in run.rows(HISTORY) if "val/accuracy" in row] == list(range(record.epochs))
    assert run.rows(SUMMARY)[-1]["steps"] == record.steps
    assert run.exit_code == 0


def test_a_resumed_run_is_one_run_on_a_healthy_server_and_every_wait_has_a_limit(server, tmp_path, monkeypatch):
    limits = []

    def note_limits(_):
        limits.append((wandb.run.settings.init_timeout, wandb.run.settings.finish_timeout))

    monkeypatch.setattr(ImageClassifier, "on_train_start", note_limits)
    assert train(tmp_path, 1) == ""
    wandb.teardown()
    monkeypatch.setenv("WANDB_FINISH_TIMEOUT", "500")
    assert train(tmp_path, 2, "+logger.wandb.settings.init_timeout=400") == ""
    (run,) = server.runs.values()
    assert_complete(run, tmp_path)
    assert limits == [(20, 30), (400, 500)]


@pytest.mark.parametrize(
    "fault", ["unavailable", *(pytest.param(each, marks=slow) for each in ("forbidden", "silent"))]
)
def test_a_run_that_the_server_does_not_start_trains_offline(fault, server, tmp_path):
    folder, server.fault = tmp_path / "my run", fault
    output = train(folder, 2, SHORT_START)
    assert "W&B did not start the run" in output
    assert len(UPLOAD.findall(output)) == 1
    upload(server, output)
    (run,) = server.runs.values()
    assert_complete(run, folder)


@slow
def test_a_run_stays_offline_until_its_missed_starts_are_uploaded(server, tmp_path):
    train(tmp_path, 1)
    server.fault = "unavailable"
    train(tmp_path, 2, SHORT_START)
    server.fault = None
    output = train(tmp_path, 3)
    assert "has yet to get the logs" in output
    upload(server, output)
    (run,) = server.runs.values()
    assert_complete(run, tmp_path)
    assert train(tmp_path, 4) == ""
    assert_complete(run, tmp_path)


def test_only_rank_0_starts_a_run_whose_logs_await_their_upload(server, tmp_path, monkeypatch):
    server.fault = "forbidden"
    train(tmp_path, 1)
    folders = sorted(tmp_path.glob("wandb/*"))
    monkeypatch.setattr(rank_zero_only, "rank", 1)
    with wandb_runs.closing([WandbLogger(save_dir=tmp_path, id=(tmp_path / wandb_runs.ID_FILE).read_text())]):
        assert sorted(tmp_path.glob("wandb/*")) == folders


def test_a_deleted_run_resumes_online_with_a_new_id_and_keeps_that(server, tmp_path):
    train(tmp_path, 1)
    server.deleted |= server.runs.keys()
    output = train(tmp_path, 2)
    (new,) = server.runs.keys() - server.deleted
    assert output == f"This run has been deleted from W&B, so it continues there with the id {new}."
    assert train(tmp_path, 3) == ""
    assert [row["epoch"] for row in server.runs[new].rows(HISTORY) if "val/accuracy" in row] == [1, 2]


@pytest.mark.parametrize(
    ("fault", "hook"),
    [
        pytest.param(fault, hook, marks=[] if (fault, hook) == ("forbidden", "on_train_epoch_end") else slow)
        for fault in (*FAULTS, "deleted")
        for hook in ("on_train_epoch_end", "on_test_end")
    ],
)
def test_a_server_that_fails_during_or_after_training_gets_the_run_later(fault, hook, server, tmp_path, monkeypatch):
    def fail(_):
        if fault == "deleted":
            server.deleted |= server.runs.keys()
        else:
            server.fault = fault

    monkeypatch.setattr(ImageClassifier, hook, fail)
    output = train(tmp_path, 2, *([SHORT_END] if fault in ("unavailable", "silent") else []))
    assert len(UPLOAD.findall(output)) == 1
    (run,) = server.runs.values()
    arrived = run.rows(HISTORY)  # how many have got through before the fault is a matter of timing
    upload(server, output)
    (name,) = server.runs.keys() - server.deleted
    if fault != "deleted":  # `wandb sync` appends the whole log, in which those rows have their first steps
        assert run.rows(HISTORY)[: 2 * len(arrived)] == 2 * arrived
        run.files[HISTORY] = {line: row for line, row in run.files[HISTORY].items() if line >= len(arrived)}
    assert_complete(server.runs[name], tmp_path)


@slow
def test_checkpoints_that_the_server_refuses_stay_on_disk(server, tmp_path, monkeypatch):
    monkeypatch.setattr(ImageClassifier, "on_train_start", lambda _: setattr(server, "fault", "forbidden"))
    assert train(tmp_path, 2, "+logger.wandb.log_model=all").count("W&B did not take a checkpoint") == 1


def test_a_setting_that_wandb_rejects_is_still_an_error(server, tmp_path):
    with pytest.raises(wandb.Error, match="project name"):
        train(tmp_path, 1, "logger.wandb.project=a/b")


@slow
@pytest.mark.processes
def test_a_sweep_continues_without_the_server(server, tmp_path):
    server.fault = "unavailable"
    short = ("trainer.max_epochs=1", "trainer.limit_train_batches=4", SHORT_START, "hydra.sweep.dir=sweep")
    code, output = finish(command("train", tmp_path, "--multirun", "trainer.devices=1,2", *ONLINE, *short))
    assert code == 0, output
    assert len(UPLOAD.findall(output)) == 2
    upload(server, output)
    for job in ("sweep/0", "sweep/1"):
        assert_complete(server.runs[(tmp_path / job / "wandb/run_id").read_text()], tmp_path / job)
