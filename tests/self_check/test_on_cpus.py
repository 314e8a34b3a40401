"""``slowmo-check`` passes on CPUs, and names a rank that is missing, killed or stuck, and a wrong resume."""

import os
import signal
import subprocess
import sys
import time
from unittest.mock import patch

import pytest

from lightning_slowmo import Engine
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.self_check import command
from tests.harness import busy
from tests.self_check.launching import FAILED, PASSED, run_check

pytestmark = pytest.mark.processes


def test_two_processes_pass_and_leave_no_files(tmp_path):
    endings, (first, second) = run_check(tmp_path, "slowmo")
    assert endings == [PASSED] * 2, first + second
    assert [line.split()[1] for line in first.splitlines() if line.startswith("Stage")] == ["1", "2", "3", "4"]
    assert "No real GPU has confirmed them yet." in first
    assert (first.splitlines()[-1], second) == ("All checks passed.", "")
    assert not [*(tmp_path / "checkpoints").iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize("launcher", [[], ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "3"]])
def test_the_command_passes_alone_and_under_torchrun(launcher):
    words = [sys.executable, *launcher, "-m", "lightning_slowmo.self_check", "--timeout", str(round(60 * busy()))]
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=900 * busy(), env=os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("gloo uses") == (3 if launcher else 2)
    assert done.stdout.count("the resume is exact") == 4
    assert done.stdout.endswith("All checks passed.\n")


def expecting_a_third_rank(rank):
    os.environ["WORLD_SIZE"] = "3"


def test_a_missing_rank_is_named(tmp_path):
    endings, outputs = run_check(tmp_path, prepare=expecting_a_third_rank, timeout=3)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 1 of 4 (ranks), at the roll call" in outputs[0]
    assert "missing ranks: 2." in outputs[0]


def test_missing_ranks_are_named_with_a_timeout_shorter_than_rank_0_lingers(tmp_path):
    endings, outputs = run_check(tmp_path, prepare=expecting_a_third_rank, timeout=1)
    assert endings == [FAILED] * 2
    assert "missing ranks: " in outputs[0]


def killing_rank_1(rank):
    return rank == 1 and patch.object(Engine, "finish", lambda _: os.kill(os.getpid(), signal.SIGKILL))


def test_a_killed_rank_is_named(tmp_path):
    endings, outputs = run_check(tmp_path, "slowmo", prepare=killing_rank_1)
    assert endings == [FAILED, f"died with exit code {-signal.SIGKILL}"]
    assert "FAILED in stage 3 of 4 (syncs), at slowmo" in outputs[0]
    assert "No sign of life from rank 1." in outputs[0]


def stalling_rank_1(rank):
    return rank == 1 and patch("torch.distributed.init_process_group", lambda *_, **__: time.sleep(3600))


def test_a_wait_that_never_ends_is_limited_and_reported_on_each_node(tmp_path):
    endings, outputs = run_check(tmp_path, per_node=1, prepare=stalling_rank_1, timeout=3)
    assert endings == [FAILED] * 2
    for output in outputs:
        assert "FAILED in stage 2 of 4 (collectives), at connecting over gloo" in output
        assert "No result within" in output


def forgetting_the_state_in_the_trainer(rank):
    forgetting = patch.object(Replica, "load_state_dict", lambda *_: None)
    return patch.object(command, "check_fits", forgetting(command.check_fits))


def test_a_resume_that_loses_the_slow_state_is_named(tmp_path):
    endings, outputs = run_check(tmp_path, "slowmo", prepare=forgetting_the_state_in_the_trainer)
    assert endings == [FAILED] * 2
    assert "at the resume of slowmo, on rank 0:\n  The resumed fit ends with other weights" in "".join(outputs)


def test_a_single_worker_is_refused(tmp_path):
    endings, outputs = run_check(tmp_path, "--processes-per-worker", "all")
    assert endings == [FAILED] * 2
    assert "All processes form one worker" in "".join(outputs)
