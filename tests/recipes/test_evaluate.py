"""Evaluating saved weights: run folders, single checkpoints, overrides and checkpoint averaging."""

import json
import math
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from recipes.evaluate import main
from recipes.report.runs import read_history
from recipes.storage import checkpoints
from recipes.storage.record import Record
from tests.recipes.small_runs import TINY, command, finish, run_all, train_here


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run of four epochs of four steps that keeps the last three epochs' weights."""
    folder = tmp_path_factory.mktemp("run")
    keep = ("callbacks=average", "callbacks.epochs.save_top_k=3")
    train_here(folder, *keep, "trainer.max_epochs=4", "strategy.algorithm.sync_every=2", "model.network.hidden=16")
    return folder


@pytest.fixture
def evaluated(tmp_path):
    """Return a function that runs the command and returns what it wrote to ``--out``."""

    def evaluate(*arguments):
        main([*map(str, arguments), "--out", str(tmp_path / "scores.json")])
        return json.loads((tmp_path / "scores.json").read_text())

    return evaluate


def test_a_run_folder_scores_what_the_run_recorded(run, evaluated, capsys):
    result = evaluated(run)
    assert result["steps"] == [16]
    assert result["metrics"]["test/accuracy"] == pytest.approx(Record.read(run).value)
    assert f"test/accuracy {Record.read(run).value:.4g}\n" in capsys.readouterr().out


@pytest.mark.processes
def test_ranks_with_unequal_shares_of_the_test_set_record_the_exact_mean(evaluated, tmp_path):
    """Two ranks share 359 images."""
    run_all({tmp_path: ["strategy=ddp", "callbacks=weights", "trainer.max_epochs=1", "trainer.limit_train_batches=8"]})
    assert evaluated(tmp_path)["metrics"]["test/accuracy"] == pytest.approx(Record.read(tmp_path).value)


def test_a_checkpoint_scores_what_was_validated_at_its_step(run, evaluated):
    result = evaluated(run / "checkpoints/epoch_001.ckpt", "--split", "val")
    assert result["metrics"]["val/loss"] == pytest.approx(read_history(run)[7]["val/loss"])


def test_the_average_is_the_mean_of_the_last_epochs_weights(run, evaluated, tmp_path):
    folder = shutil.copytree(run, tmp_path / "copy")
    saved = folder / "checkpoints/average.ckpt"
    result = evaluated(folder, "--average", 3, "--save", saved)
    assert result["steps"] == [8, 12, 16]  # last.ckpt repeats step 16
    epochs = [torch.load(folder / f"checkpoints/epoch_00{epoch}.ckpt")["state_dict"] for epoch in (1, 2, 3)]
    for name, value in torch.load(saved)["state_dict"].items():
        np.testing.assert_allclose(value, np.mean([each[name].numpy() for each in epochs], axis=0), atol=1e-6)
    assert evaluated(saved)["metrics"] == result["metrics"] != evaluated(folder)["metrics"]
    assert evaluated(folder, "--average", 3)["metrics"] == result["metrics"]  # the saved average is not averaged again
    assert evaluated(folder / "checkpoints/epoch_002.ckpt", "--average", 2)["steps"] == [8, 12]


def test_averaging_keeps_dtypes_and_the_last_integer_buffers(tmp_path):
    paths = [tmp_path / f"{step}.ckpt" for step in (1, 2)]
    for step, path in enumerate(paths, 1):
        weights = {"half": torch.tensor([30000.0 * step], dtype=torch.float16), "count": torch.tensor(step)}
        torch.save({"state_dict": weights, "global_step": step}, path)
    mean = checkpoints.average(paths)["state_dict"]
    torch.testing.assert_close(mean, {"half": torch.tensor([45000.0], dtype=torch.float16), "count": torch.tensor(2)})
    torch.save({"state_dict": {"half": torch.zeros(2)}, "global_step": 1}, paths[0])
    with pytest.raises(ValueError, match="different names or shapes"):
        checkpoints.average(paths)


def test_overrides_change_the_evaluation(run, evaluated):
    assert evaluated(run, "data.std=[0.1]")["metrics"]["test/loss"] != evaluated(run)["metrics"]["test/loss"]
    assert evaluated(run, "data=digits")["metrics"] == evaluated(run)["metrics"]


def test_a_checkpoint_outside_its_run_needs_its_experiment(run, evaluated, tmp_path):
    alone = shutil.copy(run / "checkpoints/epoch_003.ckpt", tmp_path)
    with pytest.raises(SystemExit, match="Add the experiment=NAME"):
        evaluated(alone)
    result = evaluated(alone, "experiment=digits/slowmo", "model.network.hidden=16")
    assert result["metrics"] == evaluated(run)["metrics"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--average", "4"], "needs 4 checkpoints of different steps, but .* has 3. Train with callbacks=average"),
        (["model.netwrk.hidden=3"], "Could not override 'model.netwrk.hidden'"),
        (["trainer.devices=4"], "Could not override 'trainer.devices'"),
        (["data.test_batch_size=many"], "data.test_batch_size must be int"),
        (["model.network.hidden=3"], "size mismatch"),
    ],
)
def test_a_mistake_is_one_message(arguments, message, run):
    with pytest.raises(SystemExit, match=message):
        main([str(run), *arguments])


def test_a_run_keeps_no_weights_only_if_checkpointing_is_off(tmp_path):
    train_here(tmp_path, "trainer.max_epochs=1", "+trainer.enable_checkpointing=false")
    with pytest.raises(SystemExit, match="has no checkpoints"):
        main([str(tmp_path)])


@pytest.mark.parametrize("callbacks", ["default", "weights", "checkpoint", "average"])
def test_the_kept_weights_are_those_of_the_last_step_and_not_of_the_last_validation(callbacks, evaluated, tmp_path):
    words = ["trainer.max_epochs=1", "trainer.val_check_interval=3", "trainer.check_val_every_n_epoch=null"]
    record = train_here(tmp_path / "run", *words, f"callbacks={callbacks}")
    result = evaluated(tmp_path / "run")
    assert result["steps"] == [4]
    assert result["metrics"]["test/loss"] == pytest.approx(record.metrics["test/loss"])


@pytest.mark.parametrize("strategy", ["slowmo", "osgp"])
def test_saving_the_final_weights_changes_no_figure(strategy, tmp_path):
    words = ["trainer.max_epochs=1", f"strategy={strategy}"]
    saving = train_here(tmp_path / "saving", *words)
    plain = train_here(tmp_path / "plain", *words, "+trainer.enable_checkpointing=false")
    assert (saving.mb_sent, saving.metrics) == (plain.mb_sent, plain.metrics)


def test_the_final_weights_do_not_replace_a_callbacks_best_weights(evaluated, tmp_path):
    worst = ["callbacks=weights", "callbacks.weights.monitor=val/loss", "+callbacks.weights.mode=max"]
    train_here(tmp_path / "run", *worst, "trainer.max_epochs=2")
    assert evaluated(tmp_path / "run/checkpoints/weights.ckpt")["steps"] == [4]
    assert evaluated(tmp_path / "run")["steps"] == [8]


def test_a_sweep_is_evaluated_by_its_best_run(evaluated, tmp_path):
    sweep, words = tmp_path / "sweep", ["trainer.max_epochs=1", "metric=test/loss", "mode=min"]
    for name, rate in {"slow": 0.001, "good": 0.1, "diverged": "nan"}.items():
        record = train_here(sweep / name, *words, f"optimizer.lr={0.01 if rate == 'nan' else rate}")
        if rate == "nan":
            replace(record, value=math.nan).write(sweep / name)
    result = evaluated(sweep)
    assert result["checkpoints"] == [str(sweep / "good/checkpoints/weights.ckpt")]
    assert result["metrics"]["test/loss"] == pytest.approx(Record.read(sweep / "good").value)
    replace(record, metric="test/accuracy", mode="max").write(sweep / "diverged")
    with pytest.raises(SystemExit, match=r"different data or metrics.*diverged \(test/accuracy.*good \(test/loss"):
        evaluated(sweep)


def test_relative_data_paths_lead_to_the_same_data_from_any_folder(evaluated, tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    shutil.copy(__file__, tmp_path / "project/input.txt")
    words = ["experiment=text/slowmo", *TINY, "data.path=input.txt", "data.length=8", "trainer.max_epochs=1"]
    code, output = finish(command("train", tmp_path / "project", *words, "hydra.run.dir=run", LOCAL_RANK="0"))
    assert code == 0, output
    (tmp_path / "input.txt").write_text("Another text of the same name. " * 100)
    monkeypatch.chdir(tmp_path)
    expected = pytest.approx(Record.read("project/run").metrics["test/loss"])
    assert evaluated("project/run")["metrics"]["test/loss"] == expected
    assert evaluated("project/run", "data.path=input.txt")["metrics"]["test/loss"] != expected
    monkeypatch.chdir(shutil.move(tmp_path / "project", tmp_path / "moved"))
    assert evaluated("run")["metrics"]["test/loss"] == expected


@pytest.mark.parametrize("version", ["0.3", pytest.param("0.4", marks=pytest.mark.slow)])
def test_runs_of_older_versions_are_evaluated(version, evaluated, tmp_path):
    with tarfile.open(Path(__file__).with_name(f"table_of_{version}.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    folder = tmp_path / "digits/digits_slowmo/seed_2"
    result = evaluated(folder, "--split", "val")
    assert result["metrics"]["val/loss"] == pytest.approx(read_history(folder)[result["steps"][0] - 1]["val/loss"])


@pytest.mark.slow
@pytest.mark.processes
def test_sharded_checkpoints_are_evaluated_averaged_and_resumed(evaluated, tmp_path):
    words = ["experiment=text/slowmo_fsdp", f"data.path={__file__}", "data.length=8", "data.batch_size=2"]
    words += ["trainer.max_epochs=2", "trainer.limit_train_batches=12", "callbacks=average", "hydra.run.dir=run"]
    code, output = finish(command("train", tmp_path, *words))
    assert code == 0, output
    value = Record.read(tmp_path / "run").value
    assert evaluated(tmp_path / "run")["metrics"]["test/loss"] == pytest.approx(value, rel=1e-4)
    assert evaluated(tmp_path / "run", "--average", 2)["steps"] == [12, 24]
    (tmp_path / "run/result.json").unlink()  # as if preempted during the test
    code, output = finish(command("train", tmp_path, *words))
    assert code == 0, output
    assert "Resuming from" in output
    assert Record.read(tmp_path / "run").value == pytest.approx(value)
