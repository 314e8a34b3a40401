"""The parts of ``make gpu`` in small, on the CPU and the emulated GPU."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest
import torch

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams, Stream
from benchmarks.gpu import programs, step_times
from benchmarks.gpu.__main__ import run_side_by_side
from benchmarks.gpu.contenders import ALONE, CONTENDERS
from benchmarks.gpu.link import LATENCY, Link
from benchmarks.gpu.mirror import mirrored_peers, mirrored_workers
from benchmarks.gpu.programs import Result, fault_of
from benchmarks.gpu.task import Outcome, Run
from benchmarks.gpu.workloads import build
from benchmarks.result_rows import read_rows
from lightning_slowmo import Engine, Lean, SlowMo
from tests.harness import busy, run_trainers
from tests.preloaded import python

pytestmark = pytest.mark.processes

CPU, ROOT = torch.device("cpu"), Path(__file__).parents[2]


def exit_status(rank, main, *arguments):
    with pytest.raises(SystemExit) as ended:
        main(["--device", "cpu", *map(str, arguments)])
    return ended.value.code


def test_a_part_that_fails_or_hangs_costs_no_other_its_result_and_leaves_no_process(tmp_path):
    commands = {
        "hangs": ["sh", "-c", f"sleep 600 & echo $! > {tmp_path / 'child'}; wait"],
        "fails": ["false"],
        "passes": ["true"],
    }
    limit = round(busy())
    outcomes = run_side_by_side(commands, limit)
    assert outcomes == {"hangs": f"stopped after {limit} s", "fails": "failed", "passes": "passed"}
    child = int((tmp_path / "child").read_text())
    for process in psutil.process_iter():
        if process.pid == child and psutil.wait_procs([process], timeout=limit)[1]:
            assert process.status() == psutil.STATUS_ZOMBIE


def test_a_part_refuses_to_start_without_a_gpu(monkeypatch, capsys):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(SystemExit, match="2"):
        step_times.main([])
    assert "torch finds no GPU" in capsys.readouterr().err


def test_the_checks_store_a_row_for_each_test_and_one_for_the_command(tmp_path):
    test = "tests/gpu/test_trainer.py::test_bfloat16_trains_on_a_gpu"
    options = ["--tests", test, "--presets", "slowmo", "--jobs", "0", "--device", "cpu", "--out", tmp_path / "rows"]
    subprocess.run([python(), "-m", "benchmarks.gpu.checks", *options], cwd=ROOT, check=True, timeout=280)
    rows = read_rows(tmp_path / "rows")
    assert {row["check"]: row["outcome"] for row in rows} == {f"{test}[emulated]": "passed", "slowmo-check": "passed"}
    assert [row["tests"] for row in rows if "tests" in row] == [1]
    assert {(row["card"], row["python"]) for row in rows} == {(None, sys.version.split()[0])}


ON_A_CPU = [name for name in programs.PROGRAMS if name not in ("sync_batchnorm", "float16", "cuda_graphs", "offload")]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name == "resume" else pytest.mark.slow) for name in ON_A_CPU]
)
def test_a_program_passes_beside_ddp(name, tmp_path):
    assert not exit_status(
        0, programs.main, "--programs", name, "--strategies", "quantized", "--out", tmp_path / "rows"
    )
    rows = read_rows(tmp_path / "rows")
    assert [(row["strategy"], row["outcome"]) for row in rows] == [("ddp", "passed"), ("quantized", "passed")]


def test_the_runs_after_one_that_fails_take_new_processes(tmp_path):
    runs = [Run("accumulation", name, 2, 2, CPU, tmp_path / name) for name in ("unknown", "ddp")]
    for run in runs:
        run.folder.mkdir()
    (_, failed), (_, passed) = programs.results_of(runs)
    assert "invalid strategy name" in failed.error
    assert (passed.error, len(passed.outcomes)) == (None, 2)


GOOD = Outcome(first_loss=4.0, loss=2.0, weights=[1, 2])


@pytest.mark.parametrize(
    ("strategy", "outcomes", "baseline", "fault"),
    [
        ("quantized", [GOOD, GOOD._replace(weights=[1, 3])], GOOD, "different weights"),
        ("quantized", [GOOD, GOOD._replace(resumed_weights=[1, 3])], GOOD, "resumed"),
        ("quantized", [GOOD._replace(loss=2.2)], GOOD, "less than 0.95"),
        ("lean", [GOOD._replace(loss=torch.nan)], GOOD, "less than"),
        ("lean", [GOOD], None, "no result of ddp"),
        ("ddp", [GOOD._replace(loss=3.9)], None, "hardly fallen"),
    ],
)
def test_a_wrong_result_does_not_pass(strategy, outcomes, baseline, fault):
    assert fault in fault_of(strategy, Result(outcomes), baseline)


def weights_after_three_steps(rank):
    weights = {}
    with mirrored_peers(4, Link(CPU)):
        for name in (ALONE, "ddp"):
            work = build("tiny", CPU)
            with CONTENDERS[name].training(work) as wrapper:
                for _ in range(3):
                    work.step(wrapper)
            weights[name] = torch.nn.utils.parameters_to_vector(work.model.parameters()).detach()
    return weights


def test_ddp_among_mirror_images_trains_as_one_process_does():
    (weights,) = run_trainers(1, weights_after_three_steps)
    assert torch.equal(weights["ddp"], weights[ALONE])


def recorded(stream):
    """Return an event of the emulated GPU, which has always been reached."""
    copy = Stream()
    copy.wait_stream(stream)
    return SimpleNamespace(query=lambda: True, wait=lambda: torch.cuda.current_stream(CARD).wait_stream(copy))


def syncs_on_the_emulated_gpu(rank):
    with (
        PretendWithStreams() as card,
        patch.object(Stream, "record_event", recorded, create=True),
        patch("benchmarks.gpu.hold.hold") as hold,
    ):
        link = Link(CARD)
        link.gbit = 1
        with mirrored_peers(4, link):
            for algorithm in (SlowMo(sync_every=2), Lean(sync_every=2)):
                with closing(mirrored_workers(CARD)) as workers:
                    weight = torch.nn.Parameter(torch.randn(500, 100).to(CARD))
                    optimizer = torch.optim.SGD([weight], 0.1)
                    engine = Engine(algorithm, [optimizer], workers)
                    for _ in range(4):
                        weight.grad = weight.detach().sin()
                        engine.after_backward()
                        optimizer.step()
                        engine.after_step()
                    engine.finish()
    return card.races, max(call.args[0] for call in hold.call_args_list)


def test_on_a_gpu_the_link_holds_a_stream_for_as_long_as_the_bytes_need_and_causes_no_race():
    pytest.importorskip("triton")
    ((races, longest),) = run_trainers(1, syncs_on_the_emulated_gpu)
    assert not races
    assert longest == pytest.approx(LATENCY + 2 * 3 / 4 * 50_000 * 32 / 1e9)


def test_the_kernel_that_holds_a_stream_compiles():
    pytest.importorskip("triton")
    from benchmarks.compute.absent_gpu import compiling_for
    from benchmarks.gpu.hold import _spin

    with compiling_for("sm_90"):
        assert "globaltimer" in _spin.run(50_000, grid=(1,), warmup=True, num_warps=1).asm["ptx"]


def test_every_strategy_is_timed_with_the_bytes_that_it_sends(tmp_path):
    options = "--models", "tiny", "--gbit", "0.5", "--repeats", "1", "--shortest", "1e-6", "--out", tmp_path / "rows"
    assert run_trainers(1, exit_status, step_times.main, *options) == [False]
    rows = {row["strategy"]: row for row in read_rows(tmp_path / "rows")}
    assert [*rows] == [*CONTENDERS]
    shares = {name: row["bytes_per_step"] / (2 * 3 / 4 * 4 * row["parameters"]) for name, row in rows.items()}
    assert (shares[ALONE], shares["ddp"], shares["bf16_hook"]) == (0, 1, 0.5)
    assert shares["slowmo"] == pytest.approx(1 / 12, rel=0.01)
    assert 0 < shares["lean_settled"] < shares["lean"] < shares["quantized_2bit"] < shares["quantized"] < 1 / 6
    assert rows["ddp"]["seconds"] > 8 * rows["ddp"]["bytes_per_step"] / 0.5e9
