"""The CSV, W&B and TensorBoard loggers record the same values."""

import csv
import json
import math
import re
import subprocess
from dataclasses import replace

import pytest
import wandb
import yaml
from hydra import compose, initialize_config_dir
from hydra.utils import instantiate
from lightning.pytorch.loggers import CSVLogger, WandbLogger
from wandb.sdk.launch.sweeps.utils import create_sweep_command_args

from recipes.launching.jobs import Job
from recipes.reproduce.pool import _train
from recipes.storage.record import Record
from recipes.training.job import versions
from tests.recipes.outputs import read_wandb
from tests.recipes.small_runs import CONF, configuration, run_all, train_here

PAPER = {"title": "SlowMo", "arxiv": "1910.00643", "table": "Table 1", "row": "a test", "value": 93.2, "unit": "%"}
SETTINGS = [
    "strategy=slowmo",
    "strategy.algorithm.sync_every=5",
    "trainer.max_epochs=1",
    "trainer.limit_train_batches=23",
]


def nested(item):
    return ".".join(item.nested_key) or item.key


@pytest.fixture(scope="module")
def logged(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    paper = ",".join(f"{name}:{value!r}" for name, value in PAPER.items())
    run_all({folder: [*SETTINGS, "logger=wandb", "seed=4", "sweep_name=tests", "paper={" + paper + "}"]})
    return folder


@pytest.fixture(scope="module")
def records(logged):
    (path,) = logged.glob("wandb/offline-run-*/run-*.wandb")
    return list(read_wandb(path))


@pytest.mark.processes
def test_wandb_has_every_number_of_the_csv_file(logged, records):
    ours = []
    with (logged / "csv" / "metrics.csv").open(newline="") as file:
        for row in csv.DictReader(file):
            step = int(row.pop("step"))
            ours.append((step, {name: float(value) for name, value in row.items() if value}))
    theirs = []
    for record in records:
        if record.WhichOneof("record_type") == "history":
            row = {nested(item): yaml.safe_load(item.value_json) for item in record.history.item}
            step = row.pop("trainer/global_step")
            theirs.append((step, {name: value for name, value in row.items() if not name.startswith("_")}))
    assert len(ours) == len(theirs) >= 7  # four syncs, two training losses, validation, progress and test at its end
    for (step, mine), (other_step, other) in zip(ours, theirs, strict=True):
        assert step == other_step
        assert mine.keys() == other.keys()
        assert all(math.isclose(mine[name], other[name], rel_tol=1e-9, abs_tol=1e-12) for name in mine)
    names = {name for _, row in ours for name in row}
    assert {"sync/bytes_sent", "sync/drift", "train/loss", "val/accuracy", "test/accuracy", "progress/mb_sent"} <= names
    assert {"train/epoch_loss", "train/lr"} <= names


@pytest.mark.processes
def test_wandb_knows_the_configuration_the_code_and_the_paper(records):
    config = {}
    for record in records:
        updates = {"run": record.run.config, "config": record.config}.get(record.WhichOneof("record_type"))
        config |= {nested(item): yaml.safe_load(item.value_json) for item in (updates.update if updates else ())}
    assert config["strategy"]["algorithm"]["sync_every"] == 5
    assert config["seed"] == 4
    assert config["paper"] == PAPER
    assert config["versions"] == versions() | {"code": config["versions"]["code"]}
    assert re.match("[0-9a-f]{40}", config["versions"]["code"] or "0" * 40)  # null outside a repository
    assert config["run"]["strategy"] == "slowmo"
    (run,) = [record.run for record in records if record.WhichOneof("record_type") == "run"]
    assert (run.project, run.run_group, list(run.tags)) == ("lightning-slowmo", "tests", ["slowmo", "digits", "mlp"])
    assert run.display_name == "slowmo_sync_every_5_seed_4"


def test_a_resumed_run_is_the_same_run_of_wandb_and_a_table_is_a_group(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_GROUP", "digits")  # as slowmo-reproduce sets it
    wandb.teardown()  # W&B reads the environment once, which an earlier test may have made it do
    overrides = ("experiment=digits/ddp", "seed=2", "trainer=simulated", "trainer.workers=2", "logger=wandb")
    job = Job("", tmp_path, (*overrides, "callbacks=checkpoint", "trainer.limit_train_batches=2"))
    for epochs in (1, 2):
        job = replace(job, overrides=(*job.overrides, f"trainer.max_epochs={epochs}"))
        assert not _train(job)
        job = replace(job, overrides=(*job.overrides, f"ckpt_path={tmp_path}/checkpoints/last.ckpt"))
    files = list(tmp_path.glob("wandb/offline-run-*/run-*.wandb"))
    runs = [record.run for path in files for record in read_wandb(path) if record.WhichOneof("record_type") == "run"]
    assert len(files) == len(runs) == 2
    assert {(run.run_id, run.display_name, run.run_group) for run in runs} == {(runs[0].run_id, "ddp_seed_2", "digits")}


@pytest.mark.parametrize(
    ("choice", "expected"), [("csv", [CSVLogger]), ("wandb", [WandbLogger, CSVLogger]), ("none", [])]
)
def test_each_choice_is_a_dict_of_loggers(tmp_path, choice, expected):
    config = configuration(tmp_path, [f"logger={choice}"])
    loggers = [instantiate(each) for each in config.logger.values()]
    assert [type(logger) for logger in loggers] == expected
    assert all(logger.log_dir == f"{tmp_path}/csv/" for logger in loggers if isinstance(logger, CSVLogger))


def test_wandb_needs_no_account_unless_told_to_go_online(tmp_path):
    assert configuration(tmp_path, ["logger=wandb"]).logger.wandb.offline
    assert not configuration(tmp_path, ["logger=wandb", "logger.wandb.offline=false"]).logger.wandb.offline


@pytest.mark.processes
def test_tensorboard_has_the_numbers_of_the_csv_file(tmp_path):
    accumulators = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run_all({tmp_path: [*SETTINGS, "logger=tensorboard"]})
    events = accumulators.EventAccumulator(str(tmp_path / "tensorboard"))
    events.Reload()
    with (tmp_path / "csv" / "metrics.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    for name in ("sync/bytes_sent", "train/loss", "val/accuracy", "test/accuracy", "progress/mb_sent"):
        ours = [(int(row["step"]), pytest.approx(float(row[name]), rel=1e-6)) for row in rows if row[name]]
        assert ours == [(event.step, event.value) for event in events.Scalars(name)], name


def test_the_sweep_of_wandb_makes_command_lines_that_hydra_takes():
    sweep = yaml.safe_load((CONF / "sweep" / "wandb.yaml").read_text())
    assert f"\n{sweep['program']} = " in (CONF.parent / "pyproject.toml").read_text()  # an installed command
    assert sweep["command"][:2] == ["${env}", "slowmo-train"]
    for pick in (0, -1):
        chosen = {name: {"value": values["values"][pick]} for name, values in sweep["parameters"].items()}
        appended = create_sweep_command_args({"args": chosen})["args_no_hyphens"]
        words = [
            word for each in sweep["command"][2:] for word in (appended if each == "${args_no_hyphens}" else [each])
        ]
        with initialize_config_dir(str(CONF), version_base="1.3"):
            config = compose("train", words)
        assert config.metric == sweep["metric"]["name"]
        assert config.strategy.algorithm.sync_every == chosen["strategy.algorithm.sync_every"]["value"]
        assert config.strategy.algorithm.slow_momentum == chosen["strategy.algorithm.slow_momentum"]["value"]
        assert not config.logger.wandb.offline


def test_the_documented_wandb_sync_leaves_out_superseded_runs(tmp_path):
    for rate in (0.1, 0.2):
        train_here(tmp_path / "outputs/run", "logger=wandb", "trainer.max_epochs=1", f"optimizer.lr={rate}")
    (find,) = re.findall(r"wandb sync \$\((.*)\)", (CONF.parent / "docs/recipes/sweeps.md").read_text())
    found = subprocess.run(find, shell=True, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=60)
    assert len(list(tmp_path.rglob("offline-run-*"))) == 2
    assert [tmp_path / line for line in found.stdout.split()] == list(tmp_path.glob("outputs/run/wandb/offline-run-*"))


@pytest.fixture
def wandb_records(tmp_path):
    """Return a function that trains with W&B, which reads the environment again, and returns its records of a kind."""

    def train(kind, *overrides):
        wandb.teardown()
        train_here(tmp_path / "run", "logger=wandb", "trainer.max_epochs=1", *overrides)
        (path,) = tmp_path.glob("*/wandb/offline-run-*/run-*.wandb")
        return [getattr(record, kind) for record in read_wandb(path) if record.WhichOneof("record_type") == kind]

    yield train
    wandb.teardown()


@pytest.mark.parametrize("overridden", [False, True])
def test_wandbs_variables_win_over_the_defaults_but_not_over_overrides(
    overridden, wandb_records, tmp_path, monkeypatch
):
    for name in ("PROJECT", "TAGS", "NAME", "RUN_ID"):
        monkeypatch.setenv(f"WANDB_{name}", "variable")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path / "variable"))
    (tmp_path / "variable").mkdir()
    overrides = [f"++logger.wandb.{key}=override" for key in ("project", "name", "id")]
    overrides += ["logger.wandb.tags=[override]", f"logger.wandb.save_dir={tmp_path}/override"]
    (run,) = wandb_records("run", *(overrides if overridden else ()))
    (folder,) = tmp_path.glob("*/wandb/offline-run-*")
    found = [run.project, *run.tags, run.display_name, run.run_id, folder.parts[-3]]
    assert found == 5 * ["override" if overridden else "variable"]


@pytest.mark.parametrize(("mode", "offline"), [("online", False), ("disabled", False), ("offline", True), ("", True)])
def test_wandbs_mode_wins_over_the_default(mode, offline, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", mode)
    assert configuration(tmp_path, ["logger=wandb"]).logger.wandb.offline is offline
    assert configuration(tmp_path, ["logger=wandb", "logger.wandb.offline=true"]).logger.wandb.offline


def test_the_summary_of_wandb_has_the_result_and_the_cost_of_the_whole_run(wandb_records, tmp_path):
    updates = wandb_records("summary")
    summary = {nested(item): json.loads(item.value_json) for each in updates for item in each.update}
    result = Record.read(tmp_path / "run")
    for name in ("ms_per_step", "workers", "parameters", "mb_sent"):
        assert summary[name] == getattr(result, name)
    for name in ("train/epoch_loss", "val/accuracy", "test/accuracy"):
        assert summary[name] == result.metrics[name]
