"""A changed default neither restarts nor changes a run that has begun, and the user's own changes still apply."""

import re
import shutil
import tarfile
from itertools import product
from pathlib import Path

import pytest
import yaml
from omegaconf import OmegaConf
from packaging.version import Version

from lightning_slowmo import __version__
from recipes.configuration import tables
from recipes.configuration.composition import compose_run
from recipes.configuration.settings import differing, settings
from recipes.configuration.simulated import resolved
from recipes.launching.jobs import Job
from recipes.launching.kept_settings import with_kept_settings
from recipes.reproduce.__main__ import main
from recipes.storage import run_folder
from recipes.storage.record import Record
from recipes.storage.run_folder import CONFIG, Plan, prepare, saved_config
from recipes.training import job
from tests.recipes.small_runs import command, finish

PERIOD, RATE = "strategy.algorithm.sync_every", "optimizer.lr"

DILOCO = ("experiment=digits/ddp", "strategy=diloco")


def extract(name, folder):
    with tarfile.open(Path(__file__).parent.with_name(f"{name}.tar.xz")) as archive:
        archive.extractall(folder, filter="data")


def continued(folder, *overrides):
    """Return the configuration with which ``slowmo-train`` would train in a folder."""
    return with_kept_settings(resolved(compose_run(overrides, folder)), keeps_finished=False)[0]


def settings_in(folder, *overrides):
    return settings(OmegaConf.to_container(continued(folder, *overrides)))


def interrupted(folder, typed, defaults, version="0.17.0"):
    """Leave the files of an unfinished run, as if some overrides had been the defaults of its version."""
    saved = OmegaConf.to_container(resolved(compose_run([*typed, *defaults], folder)))
    saved["run"]["overrides"] = [word for word in typed if not word.startswith("--")]
    prepare(saved | {"versions": {"lightning_slowmo": version}}, Plan(None))
    (folder / "checkpoints").mkdir()
    (folder / "checkpoints/last.ckpt").touch()
    return settings(saved_config(folder))


@pytest.fixture
def edit_conf(tmp_path, monkeypatch):
    """Return a function that changes a built-in default, in a copy of ``conf/``."""
    conf = shutil.copytree(tables.CONF, tmp_path / "conf")
    for module in (tables, run_folder):
        monkeypatch.setattr(module, "CONF", conf)

    def edit(name, key, value):
        file = conf / f"{name}.yaml"
        text, count = re.subn(rf"\b{key}: .*", f"{key}: {value}", file.read_text())
        assert count == 1
        file.write_text(text)
        run_folder.defaults_digest.cache_clear()

    yield edit
    run_folder.defaults_digest.cache_clear()


@pytest.fixture
def rules_of_0_18(monkeypatch):
    """Give lean the rules that are no settings as they were up to 0.18, so that only a setting can change its end."""

    def exact_cosine(period, beta, compressor):
        forgotten = 1 - beta**period
        return beta * forgotten**2 / (period * (1 - beta**2) - 2 * beta * forgotten)

    replaced = {"progress.noise_cosine": exact_cosine, "progress.THIN_SIDE": 0, "loop.START": 0}
    for name, value in (replaced | {"loop.LeanLoop.load_final_average": lambda loop: loop.mean()}).items():
        monkeypatch.setattr(f"lightning_slowmo.algorithms.lean.{name}", value)


FROZEN = [("0.7", "diloco"), *product(["0.17", "0.18", "0.19", "0.20", "0.21"], ["diloco", "lean"])]


@pytest.mark.parametrize(("version", "row"), FROZEN)
def test_a_frozen_run_ends_as_its_own_version_ended_it_under_other_defaults(version, row, tmp_path, edit_conf, request):
    """A change of what null or an absent key means fails here, until it is in ``migrations.EARLIER_DEFAULTS``."""
    if Version(version) < Version("0.19"):
        request.getfixturevalue("rules_of_0_18")
    extract(f"runs_of_{version}", tmp_path)
    run, whole = tmp_path / row / "interrupted", Record.read(tmp_path / row / "finished")
    edit_conf(f"strategy/{row}", "outer_momentum", 0.3)
    edit_conf("experiment/digits/_base", "lr", 0.02)
    record = job.run(continued(run, *saved_config(run)["run"]["overrides"]))
    assert "Resuming from" in (run / "train.log").read_text()
    assert record.metrics["test/loss"] == pytest.approx(whole.metrics["test/loss"], rel=1e-5)
    assert (record.steps, record.parts) == (whole.steps, [])
    assert not differing(whole.settings, record.settings)


@pytest.mark.processes
def test_the_command_resumes_and_says_what_it_keeps(tmp_path):
    extract("runs_of_0.17", tmp_path)
    file = tmp_path / "diloco/interrupted" / CONFIG
    saved = yaml.safe_load(file.read_text())
    saved["run"]["overrides"].remove(f"{PERIOD}=3")  # as if it had been the default
    file.write_text(yaml.safe_dump(saved))
    words = [*saved["run"]["overrides"], "hydra.run.dir=diloco/interrupted"]
    code, output = finish(command("train", tmp_path, *words, LOCAL_RANK="0"))
    assert code == 0, output
    assert f"keeps the settings that it was started with: {PERIOD}=3 (default " in output
    assert "Resuming from" in output
    assert Record.read(file.parent).value == Record.read(tmp_path / "diloco/finished").value


@pytest.mark.parametrize(
    ("typed", "defaults"),
    [
        (DILOCO, [f"{PERIOD}=7", "strategy.algorithm.outer_lr=0.1"]),
        (["experiment=choco/qsgd_4bit"], [f"{RATE}=0.8", "strategy.algorithm.compressor.levels=null"]),
        (["experiment=choco/qsgd_4bit"], ["~model.network.projection"]),
        (["strategy=lean"], [f"~{PERIOD}", f"+{PERIOD}=5"]),
        (["strategy=lean"], [f"~{PERIOD}.stages", f"+{PERIOD}.stages={{0:2,9:4}}"]),
        (["experiment=imagenet/sgp"], ["model.network._target_=torchvision.models.resnet50", "schedule.drops=[0.5]"]),
        (["experiment=wmt16/ar_adam"], ["++strategy.use_ddp=false", "data.max_tokens=3125"]),
        (["strategy=quantized", "trainer=simulated"], ["strategy.bits=8"]),
    ],
)
def test_each_kind_of_default_is_kept_at_every_restart(typed, defaults, tmp_path):
    had = interrupted(tmp_path, typed, defaults)
    for _ in range(2):
        config = OmegaConf.to_container(continued(tmp_path, *typed, "trainer.enable_progress_bar=false"))
        assert not differing(had, settings(config))
        assert not differing(settings(config), had)
        assert config["trainer"]["enable_progress_bar"] is False
        prepare(config | {"versions": {"lightning_slowmo": __version__}}, Plan(None, continues=True))


def test_an_edit_of_conf_spares_an_unfinished_run_of_the_same_version_and_no_finished_one(tmp_path, edit_conf):
    run = tmp_path / "run"
    had = interrupted(run, DILOCO, [], __version__)
    edit_conf("strategy/diloco", "sync_every", 9)
    assert settings_in(run, *DILOCO) == had
    (run / "result.json").touch()
    assert settings_in(run, *DILOCO)[PERIOD] == 9


def test_other_overrides_start_a_new_run_with_the_defaults_and_change_only_themselves_with_ckpt_path(tmp_path):
    run, changed = tmp_path / "run", (*DILOCO, "trainer.max_epochs=99")
    had = interrupted(run, DILOCO, [f"{PERIOD}=7", f"{RATE}=0.3"])
    fresh = settings_in(tmp_path / "new", *changed)
    assert settings_in(run, *changed) == fresh
    start = f"ckpt_path='{run}/checkpoints/last.ckpt'"
    for folder in (run, tmp_path / "longer"):
        assert settings_in(folder, *changed, start) == had | {"trainer.max_epochs": 99}
    assert settings_in(run, *DILOCO, start, f"{RATE}={fresh[RATE]}") == had | {RATE: fresh[RATE]}
    other = settings_in(run, DILOCO[0], "strategy=local_sgd", start)
    assert (other[PERIOD], other[RATE]) == (12, 0.3)


def test_a_value_that_follows_from_a_changed_override_follows_it(tmp_path):
    row = ("experiment=cifar10/sgp", "trainer=simulated")
    had = interrupted(tmp_path, row, [f"{RATE}=0.3"])
    now = settings_in(tmp_path, *row, "machines.batch=64", f"ckpt_path='{tmp_path}/checkpoints/last.ckpt'")
    assert now == had | {"data.batch_size": 2}


@pytest.mark.parametrize(
    ("strategy", "then"),
    [("diloco", f"{PERIOD}=500"), ("sparse_loco", "~strategy.algorithm.divide_by"), ("muloco", "optimizer=sgd")],
)
def test_an_unfinished_run_of_0_17_keeps_what_its_preset_meant(strategy, then, tmp_path):
    typed = ("experiment=digits/ddp", f"strategy={strategy}")
    had = interrupted(tmp_path / "old", typed, [then])
    assert settings_in(tmp_path / "old", *typed) == had != settings_in(tmp_path / "new", *typed)


def test_the_users_own_files_count_as_typed(tmp_path):
    file, run = tmp_path / "mine/experiment/own.yaml", tmp_path / "run"
    file.parent.mkdir(parents=True)
    text = "# @package _global_\ndefaults:\n  - digits/_base\n  - override /strategy: diloco\noptimizer:\n  lr: 0.3\n"
    file.write_text(text)
    typed = (f"--config-dir={tmp_path}/mine", "experiment=own")
    had = interrupted(run, typed, [f"{PERIOD}=7"])
    assert settings_in(run, *typed) == had
    for old, new in (("0.3", "0.4"), ("diloco", "muloco")):
        file.write_text(text.replace(old, new))
        assert settings_in(run, *typed) == settings_in(tmp_path / "new", *typed)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("model.network._target_", "os.system"),
        ("callbacks.more", {"_target_": "os.system", "command": "true"}),
        ("trainer.plugins", [{"_target_": "os.system"}]),
        ("trainer.precision", "${oc.env:HOME}"),
        ("strategy.elastic", "127.0.0.1:1"),
    ],
)
def test_a_stored_configuration_brings_in_no_code_and_reads_no_variable(key, value, tmp_path):
    interrupted(tmp_path / "run", DILOCO, [])
    saved = OmegaConf.load(tmp_path / "run" / CONFIG)
    OmegaConf.update(saved, key, value)
    OmegaConf.save(saved, tmp_path / "run" / CONFIG)
    assert settings_in(tmp_path / "run", *DILOCO) == settings_in(tmp_path / "new", *DILOCO)


@pytest.mark.parametrize("row", ["cifar10/local_sgd", pytest.param("cifar10_small/lean", marks=pytest.mark.slow)])
def test_further_seeds_of_a_row_get_the_settings_of_the_version_that_started_it(row, tmp_path, capsys):
    extract("table_of_0.4", tmp_path)
    table, name = row.split("/")
    first = tmp_path / table / f"{table}_{name}" / "seed_1"
    words = ["data.batch_size=2", "trainer.max_epochs=1", "trainer.limit_train_batches=1", "data.root=/data/cifar"]
    options = ["--rows", name, "--launch", "simulated", "--workers", "2", "--folder", str(tmp_path), "--dry-run"]
    main([table, *options, "--seeds", "1,2", *words])
    output = capsys.readouterr().out
    assert "1 of 2 runs have already finished" in output
    assert f"# {table}_{name} keeps the settings" in output
    typed = (f"experiment={row}", "seed=2", *words, "trainer=simulated", "trainer.workers=2")
    assert not differing(Record.read(first).settings, settings_in(first.with_name("seed_2"), *typed))
    with pytest.raises(SystemExit, match="seed_1 has a run with"):  # a search compares only runs of equal defaults
        assert Job("", first, typed).done


@pytest.mark.parametrize("where", [[], ["trainer=simulated"]])
def test_a_quantized_run_of_0_17_continues_with_four_bits_everywhere(tmp_path, where):
    typed = ["experiment=digits/ddp", "strategy=quantized", *where]
    interrupted(tmp_path, typed, ["strategy.bits=4", "strategy.error_feedback=false"])
    strategy = continued(tmp_path, *typed).strategy
    algorithm = strategy.get("algorithm") or strategy
    assert (algorithm.bits, algorithm.error_feedback) == (4, False)
