"""Reusing a run's folder: resuming, keeping another run's files, damaged checkpoints, logs and awkward paths."""

import sys
from pathlib import Path

import pytest
import torch
from hydra.core.override_parser.overrides_parser import OverridesParser
from hypothesis import given, settings
from hypothesis import strategies as st
from omegaconf import OmegaConf
from tqdm import tqdm

from recipes.configuration.overrides import override, quote_paths, repeatable
from recipes.report.runs import find, read_history
from recipes.storage.record import Record
from recipes.tracking.logs import logged
from recipes.training import job
from recipes.training.callbacks import Progress
from tests.harness import run_trainers
from tests.recipes.small_runs import composed, train, train_here

RUN = ("callbacks=checkpoint", "trainer.max_epochs=3", "metric=test/loss")


def interrupt(folder: Path, *overrides: str) -> None:
    """Train a run that fails in its third epoch, after the checkpoint of step 8."""

    def fail(self, trainer, module):
        if trainer.current_epoch == 2:
            raise RuntimeError("preempted")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Progress, "on_train_epoch_start", fail)
        with pytest.raises(RuntimeError, match="preempted"):
            train_here(folder, *RUN, *overrides)


@pytest.mark.parametrize("written_by", ["0.6", pytest.param("0.5", marks=pytest.mark.slow)])
def test_an_interrupted_run_resumes_to_the_result_of_an_uninterrupted_one(written_by, tmp_path, capsys):
    interrupt(tmp_path / "a")
    if written_by == "0.5":  # which left its configuration in the CSV logger's folder only
        (tmp_path / "a/resolved_config.yaml").unlink()
    assert train_here(tmp_path / "a", *RUN).value == train_here(tmp_path / "b", *RUN).value
    assert capsys.readouterr().out.count("Resuming from") == 1
    assert [step for step, row in read_history(tmp_path / "a").items() if "val/loss" in row] == [3, 7, 11]
    assert not (tmp_path / "a/superseded").exists()


@pytest.mark.parametrize("other", ["seed=2", pytest.param("optimizer.lr=0.01", marks=pytest.mark.slow)])
def test_a_run_with_other_settings_starts_at_step_0_and_keeps_the_old_checkpoints(other, tmp_path, capsys):
    interrupt(tmp_path)
    old = (tmp_path / "checkpoints/last.ckpt").read_bytes()
    train_here(tmp_path, *RUN, other)
    assert "Resuming" not in capsys.readouterr().out
    assert (tmp_path / "superseded/1/checkpoints/last.ckpt").read_bytes() == old
    assert torch.load(tmp_path / "checkpoints/last.ckpt")["global_step"] == 12


def test_an_interrupted_run_is_not_reported_with_the_previous_runs_result(tmp_path):
    first = train_here(tmp_path, *RUN)
    interrupt(tmp_path, "optimizer.lr=0.0001")
    runs, remarks = find([tmp_path])
    assert not runs
    assert remarks[0].startswith("Not finished, or failed: 1 ")
    assert [run.record for run in find([tmp_path / "superseded/1"])[0]] == [first]


def test_a_truncated_checkpoint_is_named_and_removing_it_helps(tmp_path):
    interrupt(tmp_path)
    last = tmp_path / "checkpoints/last.ckpt"
    for size, overrides in ((last.stat().st_size // 2, [f"ckpt_path={last}"]), (0, [])):
        last.write_bytes(last.read_bytes()[:size])
        with pytest.raises(ValueError, match=f"{last} is truncated or damaged.* remove"):
            train_here(tmp_path, *RUN, *overrides)
    last.unlink()
    assert train_here(tmp_path, *RUN).steps == 12


def test_resuming_from_weights_only_points_to_the_evaluation_command(tmp_path):
    train_here(tmp_path / "a", "callbacks=weights", "trainer.max_epochs=1")
    with pytest.raises(ValueError, match=r"no optimizer state.*slowmo-evaluate"):
        train_here(tmp_path / "b", f"ckpt_path={tmp_path}/a/checkpoints/weights.ckpt")


def _resume_on_rank_0_only(rank: int, runs: dict[str, dict], is_given: bool) -> str:
    (config,) = runs.values()
    train(rank, runs)
    folder = Path(config["run"]["folder"])
    if rank == 0:
        (folder / "result.json").unlink()
    else:  # as on a node with a disk of its own
        config["run"]["folder"] = str(folder / "other_node")
    if is_given:
        config["ckpt_path"] = f"{config['run']['folder']}/checkpoints/last.ckpt"
    with pytest.raises(RuntimeError) as error:
        job.run(OmegaConf.create(config))
    return str(error.value)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("is_given", [False, True], ids=["found", "given"])
def test_all_ranks_stop_if_only_some_find_a_checkpoint(is_given, tmp_path):
    runs = composed({tmp_path: ["callbacks=checkpoint", "trainer.max_epochs=1", "trainer.limit_train_batches=2"]})
    for message in run_trainers(2, _resume_on_rank_0_only, runs, is_given):
        assert "Rank 0 found a checkpoint to resume from" in message


def test_the_log_has_the_output_and_the_traceback_but_not_every_frame_of_a_progress_bar(tmp_path, capsys):
    def fail():
        print("\x1b[31mred\x1b[0m text")
        for _ in tqdm(range(50), mininterval=0, file=sys.stderr):
            pass
        raise KeyError("missing")

    with pytest.raises(KeyError), logged(tmp_path):
        fail()
    lines = (tmp_path / "train.log").read_text(encoding="utf-8").splitlines()
    assert (lines[0], lines[2], lines[-1]) == ("red text", "Traceback (most recent call last):", "KeyError: 'missing'")
    assert "50/50" in lines[1]
    assert "25/50" in capsys.readouterr().err


@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(st.text("aä1 ()[]{},=:'\"\\/.~#%", min_size=1))
def test_hydra_reads_any_path_back_unchanged(path):
    assert OverridesParser.create().parse_override(override("data.root", path)).value() == path


def test_only_paths_that_hydra_cannot_parse_are_quoted_on_the_command_line():
    kept = ["data.root=a,b", "data.root='x (1)'", "hydra.run.dir=runs/${seed}", "optimizer.lr=(", "--multirun"]
    assert quote_paths([*kept, "data.root=Läufe (2)"]) == [*kept, "data.root='Läufe (2)'"]
    assert repeatable(quote_paths(["data.root=/home/Läufe"])) == ["data.root='/home/Läufe'"]


def test_a_run_resumes_in_a_folder_with_special_characters(tmp_path):
    folder = tmp_path / "Läufe [lr=0.1], (copy)"
    interrupt(folder)
    train_here(folder, *RUN)
    assert "Resuming from" in (folder / "train.log").read_text(encoding="utf-8")
    assert Record.read(folder).steps == 12
