"""The entry point: sweeps, errors before anything starts, and a run's output files."""

import json
import os
import signal
import subprocess
from dataclasses import fields
from itertools import pairwise
from pathlib import Path

import pytest
import torch
import yaml
from hydra import compose, initialize_config_dir
from hydra.errors import ConfigCompositionException
from hydra.utils import instantiate
from lightning import Callback
from omegaconf import OmegaConf

from lightning_slowmo import PRESETS
from lightning_slowmo.presets import SIMULATED
from recipes import train
from recipes.configuration import config as configuration_check
from recipes.configuration.simulated import simulated
from recipes.storage.record import Record
from recipes.training import job, schedules
from tests.harness import busy, run_trainers
from tests.preloaded import python
from tests.recipes.small_runs import CONF, configuration, run_all

SHORT = ["trainer.max_epochs=1", "trainer.limit_train_batches=4", "trainer.enable_progress_bar=false"]


def command_line(folder: Path, *arguments: str) -> subprocess.CompletedProcess:
    """Call ``python -m recipes.train`` in an empty folder."""
    environment = os.environ | {"PYTHONPATH": str(CONF.parent)}
    command = [python(), "-m", "recipes.train", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=400 * busy())


def composed(*overrides: str):
    with initialize_config_dir(str(CONF), version_base="1.3"):
        return compose("train", list(overrides))


# Groups ---------------------------------------------------------------------------------------------------------------


def test_there_is_a_strategy_for_each_preset_and_ddp():
    assert {path.stem for path in (CONF / "strategy").glob("[!_]*.yaml")} == {*SIMULATED, "ddp", "slowmo_fsdp"}


@pytest.mark.parametrize("name", PRESETS)
def test_a_strategys_file_is_its_preset_spelled_out(name):
    config = composed(f"strategy={name}")
    configuration_check.check(config, groups=["strategy"])
    assert instantiate(config.strategy, _convert_="all").algorithm == PRESETS[name]
    written = OmegaConf.to_container(config.strategy.algorithm)
    arguments = [field.name for field in fields(PRESETS[name]) if field.init]
    assert {"_target_", *arguments} == set(written), "all arguments are there to be overridden, and stored"


def test_the_files_without_a_preset_of_their_own_have_the_defaults_of_the_library():
    quantized = composed("strategy=quantized").strategy
    assert {name: quantized[name] for name in vars(SIMULATED["quantized"])} == vars(SIMULATED["quantized"])
    assert composed("strategy=slowmo_fsdp").strategy.algorithm == composed("strategy=slowmo").strategy.algorithm


@pytest.mark.parametrize("name", sorted({path.stem for path in (CONF / "compressor").glob("*.yaml")} - {"none"}))
def test_a_compressor_can_be_put_into_a_strategy(name):
    config = composed("strategy=choco_sgd", f"compressor@strategy.algorithm.compressor={name}")
    configuration_check.check(config, groups=["strategy"])
    compressor = instantiate(config.strategy, _convert_="all").algorithm.compressor
    kind = "sign_top_k" if name == "all_signs" else name.removesuffix("_l2").removesuffix("_fit_range")
    assert type(compressor).__name__.lower() == kind.replace("_", "")


@pytest.mark.parametrize("name", sorted(path.stem for path in (CONF / "trainer").glob("*.yaml")))
def test_trainer_configurations_match_lightnings_arguments(name, tmp_path):
    machines = ["machines={num_nodes: 2, devices: 4, precision: 32-true}"] if name == "paper" else []
    config = simulated(configuration(tmp_path, [f"trainer={name}", *machines]))
    configuration_check.check(config, groups=["trainer"])


# Refused --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "override",
    [
        "strategy.algorithm.slow_momentm=0.4",
        "trainer.max_epoch=3",
        "sead=1",
        "strategy=slowmoo",
        "experiment=cifar10/x",
    ],
)
def test_typos_are_refused_by_hydra(override):
    with pytest.raises(ConfigCompositionException) as error:
        composed(override)
    assert override.partition("=")[0].rpartition(".")[2] in str(error.value) + str(error.value.__cause__)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["+strategy.algorithm.slow_momentm=0.4"], r"strategy\.algorithm\.slow_momentm is not known: .*slow_momentum"),
        (["+data.batchsize=4"], r"data\.batchsize is not known: recipes\.images\.Digits takes batch_size"),
        (["+optimizer.rate=4"], r"optimizer\.rate is not known: torch\.optim\.SGD takes"),
        (["seed=one"], r"seed must be int, got 'one'"),
        (["mode=most"], r"mode must be 'max' or 'min', got 'most'"),
        (["trainer.max_epochs=many"], r"trainer\.max_epochs must be int or null, got 'many'"),
        (["data.batch_size=1.5"], r"data\.batch_size must be int, got 1\.5"),
        (["data.flip=perhaps"], r"data\.flip must be bool, got 'perhaps'"),
        (["data.mean=0.5"], r"data\.mean must be .*Sequence\[float\], got 0\.5"),
        (["optimizer.lr=fast"], r"optimizer\.lr must be float or Tensor, got 'fast'"),
        (["strategy.algorithm.slow_momentum=much"], r"slow_momentum must be float or Ramp or null, got 'much'"),
        (["strategy.algorithm.inner_buffers=lose"], r"inner_buffers must be 'reset' or .*'auto', got 'lose'"),
        (["strategy.algorithm.base=sgp"], r"strategy\.algorithm\.base must be Algorithm or null, got 'sgp'"),
        (["strategy.algorithm.slow_momentum=true"], r"slow_momentum must be float or Ramp or null, got True"),
    ],
)
def test_unknown_keys_and_wrong_types_are_rejected_before_training(overrides, message, tmp_path):
    config = configuration(tmp_path, overrides)
    with pytest.raises(ValueError, match=message):
        configuration_check.check(config)


def test_valid_values_are_accepted(tmp_path):
    overrides = ["optimizer.lr=1", "trainer.max_epochs=null", "trainer.devices=[0,1]", "strategy.algorithm.base=null"]
    configuration_check.check(configuration(tmp_path, [*overrides, "ckpt_path=here.ckpt"]))


def test_multi_node_training_needs_torchrun_or_srun(tmp_path):
    config = configuration(tmp_path, ["trainer=multi_node"])
    with pytest.raises(ValueError, match=r"num_nodes=2.*torchrun --nnodes 2 --nproc-per-node 8"):
        train.processes_of(config.trainer)


@pytest.mark.parametrize(
    ("devices", "accelerator", "expected"), [(3, "cpu", 3), ([0, 2], "gpu", 2), ("auto", "cpu", 1)]
)
def test_the_number_of_processes_must_equal_the_devices(devices, accelerator, expected):
    trainer = OmegaConf.create({"num_nodes": 1, "devices": devices, "accelerator": accelerator})
    assert train.processes_of(trainer) == expected


# Runs -----------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    """A sweep of two runs of two workers, from the command line."""
    folder = tmp_path_factory.mktemp("sweep")
    (folder / "own").mkdir()
    values = ["--config-dir=own", "seed=3", "strategy.algorithm.slow_momentum=0,0.4", "strategy.algorithm.sync_every=2"]
    done = command_line(folder, "--multirun", *values, *SHORT, "hydra.sweep.dir=runs")
    assert done.returncode == 0, done.stderr
    return folder / "runs"


@pytest.mark.slow
@pytest.mark.processes
def test_each_run_of_a_sweep_has_its_folder_and_nothing_else(sweep):
    assert sorted(path.name for path in sweep.iterdir()) == ["0", "1", "multirun.yaml"]
    for folder in ("0", "1"):
        assert {path.name for path in (sweep / folder).iterdir()} == {
            ".hydra",
            ".lock",
            "checkpoints",
            "csv",
            "resolved_config.yaml",
            "result.json",
            "train.log",
        }
        assert [path.name for path in (sweep / folder / "checkpoints").iterdir()] == ["weights.ckpt"]
    assert not (sweep.parent / "outputs").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_sweep_trains_with_what_it_sweeps_over(sweep):
    records = [Record.read(sweep / str(i)) for i in range(2)]
    assert [(r.seed, r.slow_momentum) for r in records] == [(3, 0.0), (3, 0.4)]
    for record, folder in zip(records, range(2), strict=True):
        overrides = yaml.safe_load((sweep / str(folder) / ".hydra" / "overrides.yaml").read_text())
        assert record.overrides == overrides
        assert record.options == ["--config-dir=own"]
        assert record.settings["trainer.limit_train_batches"] == 4
        assert "seed" not in " ".join(record.settings)
        assert (record.label, record.data, record.model, record.experiment) == ("slowmo", "digits", "mlp", None)
        assert (record.steps, record.epochs, record.workers, record.sync_every) == (4, 1, 2, 2)
        assert record.algorithm.startswith("SlowMo(")
        assert record.parameters == 64 * 64 + 64 + 64 * 10 + 10
        assert record.ms_per_step == pytest.approx(1000 * record.seconds / 4, abs=0.5)
        # two syncs and the mean for validation and at the end, each of 4 bytes a parameter, and small headers
        assert record.mb_sent == pytest.approx(2 * 4 * record.parameters / 1e6, rel=1.5)
    losses = [(sweep / str(i) / "csv" / "metrics.csv").read_text() for i in range(2)]
    assert len(set(losses)) == 2


@pytest.mark.slow
@pytest.mark.processes
def test_progress_is_logged_with_the_validation_metrics(sweep):
    import csv

    with (sweep / "0" / "csv" / "metrics.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["val/accuracy"]]
    assert len(rows) == 1
    record = Record.read(sweep / "0")
    assert float(rows[0]["progress/seconds"]) > 0
    assert 0 < float(rows[0]["progress/mb_sent"]) <= record.mb_sent + 1e-6  # which is rounded


def _main(rank: int, folder: str) -> tuple:
    torch.manual_seed(0)
    value = train.main.__wrapped__(configuration(Path(folder), [*SHORT, "strategy=ddp", "model.network.hidden=8"]))
    return rank, value


@pytest.mark.slow
@pytest.mark.processes
def test_processes_of_torchrun_are_the_workers_and_the_first_returns_the_metric(tmp_path):
    (first, value), (second, nothing) = run_trainers(2, _main, str(tmp_path))
    record = Record.read(tmp_path)
    assert (first, second, nothing) == (0, 1, None)
    assert value == record.value
    assert (record.workers, record.label) == (2, "ddp")
    assert record.mb_sent == pytest.approx(4 * 4 * record.parameters / 1e6)  # a ring of two sends each gradient once


@pytest.mark.processes
@pytest.mark.parametrize("strategy", ["slowmo", "ddp"])
def test_a_resumed_run_continues_its_steps_time_and_byte_counts(strategy, tmp_path):
    once = [f"strategy={strategy}", "trainer.limit_train_batches=4", "callbacks=checkpoint"]
    once += ["strategy.algorithm.sync_every=2"] if strategy == "slowmo" else []
    first, resumed, whole = (tmp_path / name for name in ("first", "resumed", "whole"))
    runs = {
        first: [*once, "trainer.max_epochs=1"],
        resumed: [*once, "trainer.max_epochs=2", f"ckpt_path={first}/checkpoints/last.ckpt"],
        whole: [*once, "trainer.max_epochs=2"],
    }
    run_all(runs)
    records = {folder: Record.read(folder) for folder in runs}
    assert [records[folder].steps for folder in runs] == [4, 8, 8]
    kept = torch.load(first / "checkpoints" / "last.ckpt", weights_only=False)["progress"]
    assert 0 < kept["seconds"] < records[resumed].seconds
    # what ended the first run (SlowMo's last mean) comes after its checkpoint
    assert records[resumed].mb_sent == pytest.approx(records[whole].mb_sent, rel=0.02)


@pytest.mark.slow
@pytest.mark.processes
def test_a_worker_that_fails_ends_the_run_with_its_message(tmp_path):
    done = command_line(tmp_path, *SHORT, "schedule=milestones", "schedule.drops=[0.9,0.1]", "hydra.run.dir=run")
    assert done.returncode == 1
    last = done.stderr[done.stderr.index("Error executing job") :]
    assert "of 2 failed with exit code 1. ValueError: drops must be ascending fractions" in last
    assert not (tmp_path / "run" / "result.json").exists()


class Terminate(Callback):
    def on_train_batch_start(self, *_):
        signal.raise_signal(signal.SIGTERM)  # Lightning then exits with code 0


class ExitWithoutUnwinding(Callback):
    def on_train_batch_start(self, *_):
        os._exit(0)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("callback", "message"),
    [
        ("Terminate", "SIGTERM or a call of sys.exit() ended it before the run had finished"),
        ("ExitWithoutUnwinding", "Worker 0 of 1 exited with code 0 before the run had finished"),
    ],
    ids=["SIGTERM", "os._exit"],
)
def test_a_worker_that_exits_with_code_0_and_no_result_ends_the_run(tmp_path, callback, message):
    exiting = f"+callbacks.exiting._target_={__name__}.{callback}"
    done = command_line(tmp_path, *SHORT, "trainer.devices=1", "strategy=ddp", exiting)
    assert done.returncode == 1
    assert message in done.stderr


@pytest.mark.processes
def test_a_typo_on_the_command_line_is_one_readable_error(tmp_path):
    done = command_line(tmp_path, "strategy.algorithm.slow_momentm=0.4")
    assert done.returncode == 1
    assert "Could not override 'strategy.algorithm.slow_momentm'" in done.stderr
    assert "Traceback" not in done.stderr


# The record -----------------------------------------------------------------------------------------------------------


def test_a_record_is_read_as_it_was_written(tmp_path):
    record = Record(
        *("a/b", "slowmo", "SlowMo()", "digits", "mlp", ["seed=1"], 1, "test/accuracy", "max", 93.1),
        *(10, 2, 4, 1.5, 150.0, 0.25, 4810, 12, 0.7, {"torch": "2", "code": None}, {"value": 93.2}),
    )
    record.write(tmp_path / "new")
    assert Record.read(tmp_path / "new") == record
    assert json.loads((tmp_path / "new" / "result.json").read_text())["paper"] == {"value": 93.2}
    (tmp_path / "result.json").write_text('{"seed": 1}')
    with pytest.raises(ValueError, match="is damaged"):
        Record.read(tmp_path)


def test_versions_name_the_commit():
    found = job.versions()
    assert {"lightning_slowmo", "torch", "lightning", "code"} <= set(found)
    assert found["code"] is None or len(found["code"].partition(" with edits ")[0]) == 40


def test_uncommitted_changes_alter_the_recorded_commit(tmp_path):
    def git(*arguments):
        who = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        subprocess.run(["git", *who, *arguments], cwd=tmp_path, check=True, capture_output=True)

    for part in ("recipes/training", "conf", "lightning_slowmo"):
        (tmp_path / part).mkdir(parents=True)
        (tmp_path / part / "job.py").write_text("a = 1\n")
    git("init")
    assert job.commit(tmp_path) is None  # as an installed package inside of somebody's repository
    git("add", ".")
    git("commit", "-m", "First")
    first = job.commit(tmp_path)
    assert len(first) == 40
    (tmp_path / "notes.txt").write_text("not code")
    assert job.commit(tmp_path) == first
    (tmp_path / "conf" / "mine.yaml").write_text("a: 1\n")
    added = job.commit(tmp_path)
    (tmp_path / "recipes" / "training" / "job.py").write_text("a = 2\n")
    edited = job.commit(tmp_path)
    assert added.startswith(f"{first} with edits ")
    assert edited.startswith(f"{first} with edits ")
    assert edited != added


# Schedules ------------------------------------------------------------------------------------------------------------


def rates(schedule, steps: int, lr: float = 2.0, **arguments) -> list[float]:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=lr)
    scheduler = schedule(optimizer, total_steps=steps, steps_per_epoch=10, **arguments)
    found = []
    for _ in range(steps):
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return found


def test_milestones_rise_and_fall_where_they_should():
    found = rates(schedules.milestones, 100, warmup_epochs=2, warmup_from=0.25, drops=[0.5, 0.75], factor=0.1)
    assert found[20:50] == pytest.approx([2.0] * 30)
    assert found[50:75] == pytest.approx([0.2] * 25)
    assert found[75:] == pytest.approx([0.02] * 25)
    steps = [later - earlier for earlier, later in pairwise(found[:21])]
    assert steps == pytest.approx([1.5 / 21] * 20), "a straight line"
    assert found[0] == pytest.approx(0.5 + 1.5 / 21)
    with pytest.raises(ValueError, match="ascending"):
        rates(schedules.milestones, 1, drops=[0.5, 0.2])


def test_constant_and_cosine_schedules_have_the_expected_rates():
    assert rates(schedules.constant, 5) == [2.0] * 5
    found = rates(schedules.cosine, 100, warmup_epochs=2, final=0.1)
    assert found[20] == pytest.approx(2.0)
    assert found[60] == pytest.approx(0.1 * 2 + 0.9 * 2 * 0.5)
    assert found[-1] == pytest.approx(0.2, abs=0.01)
    assert found[:21] == sorted(found[:21])


def test_inverse_sqrt_is_fairseqs():
    found = rates(schedules.inverse_sqrt, 100, lr=5e-4, warmup_steps=25, warmup_init_lr=1e-7)
    assert found[0] == pytest.approx(1e-7)
    assert found[10] == pytest.approx(1e-7 + 10 * (5e-4 - 1e-7) / 25)
    assert found[25] == pytest.approx(5e-4)
    assert found[64] == pytest.approx(5e-4 * 5 / 8)
