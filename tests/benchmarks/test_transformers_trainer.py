"""The benchmark of fine-tuning times whole periods, and its rows are of the strategies that they name."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytest.importorskip("transformers")

from benchmarks.links.fine_tuning import Run
from benchmarks.links.transformers_trainer import ALL, parse
from benchmarks.result_rows import read_rows
from tests.benchmarks.narrow_gpt2 import MODEL_BYTES, save_model

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("strategy", "steps"), [("ddp", 4), ("quantized", 4), ("lean", 6), ("slowmo", 12), ("Lean(sync_every=3)", 6)]
)
def test_a_timed_run_has_whole_periods(strategy, steps):
    assert Run(Path(), strategy, 4, 1e-4, 1).timed_steps == steps


@pytest.mark.parametrize(("strategy", "steps"), [("ddp", 3), ("slowmo", 27), ("Lean(overlap=0)", 15), ("lean", 15)])
def test_the_warm_up_covers_the_syncs_that_allocate_buffers(strategy, steps):
    assert Run(Path(), strategy, 4, 1e-4, 1).warm_up == steps


def test_a_misspelt_strategy_is_refused_before_the_download(capsys):
    assert parse(["--strategies", "all", "Lean(overlap=0)"]).strategies == [*ALL, "Lean(overlap=0)"]
    with pytest.raises(SystemExit):
        parse(["--strategies", "slomo"])
    assert "Did you mean 'slowmo'?" in capsys.readouterr().err


@pytest.fixture
def benchmark(network_rights, tmp_path):
    """Return a function that runs the command on a narrow model that was saved in bfloat16, and returns its rows."""
    save_model(tmp_path, torch.bfloat16)

    def run(*arguments):
        command = [sys.executable, "-m", "benchmarks.links.transformers_trainer", "--model", tmp_path, "--float32"]
        subprocess.run([*command, "--out", tmp_path / "rows.jsonl", *arguments], cwd=ROOT, check=True, timeout=1500)
        return read_rows(tmp_path / "rows.jsonl")

    return run


@pytest.mark.slow
def test_rounds_alternate_and_only_their_timed_steps_take_the_slow_link(benchmark):
    rows = benchmark("--rate", "100mbit", "--rounds", "2", "--steps", "2", "--strategies", "ddp", "slowmo")
    assert [(row["strategy"], row["steps"]) for row in rows] == [("ddp", 2), ("slowmo", 12), ("slowmo", 12), ("ddp", 2)]
    for row, all_reduces in zip(rows, (2, 1, 1, 2), strict=True):
        assert row["bytes_sent"] == pytest.approx(all_reduces * MODEL_BYTES, rel=0.15)  # with the packets' headers
        assert row["seconds"] > 8 * all_reduces * MODEL_BYTES / 100e6


@pytest.mark.slow
def test_each_strategy_learns_and_sends_its_own_share_of_the_bytes(benchmark):
    shares = {"no_all_reduce": 0, "ddp_fp16": 1 / 2, "ddp_powersgd": (2 + 4 * 4 / 24) / 6, "quantized": 4.25 / 32}
    rows = benchmark("--steps", "6", "--learning-rate", "0.01", "--rate", "10gbit", "--strategies", *shares)
    assert {row["strategy"]: row["bytes_sent"] / 6 / MODEL_BYTES for row in rows} == pytest.approx(shares, abs=0.03)
    assert all(row["loss"] < row["initial_loss"] - 0.5 for row in rows)
