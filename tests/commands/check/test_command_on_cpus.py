"""``slowmo-check`` passes on CPUs, and names a rank that is missing, killed or stuck, and each planted fault."""

import os
import signal
import subprocess
import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from lightning_slowmo import Engine, Workers
from lightning_slowmo.commands.check import command, teams
from lightning_slowmo.commands.check.fits import Fits
from lightning_slowmo.commands.check.options import DEFAULT_PRESETS
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce
from lightning_slowmo.quantized.hook_transport import CollectivePeers
from tests.commands.check.launching import FAILED, PASSED, SHORTCUTS, run_check
from tests.harness import busy, free_port
from tests.preloaded import python

pytestmark = pytest.mark.processes


def test_two_processes_pass_and_leave_no_files(tmp_path):
    endings, (first, second) = run_check(tmp_path, "slowmo", keep=SHORTCUTS)
    assert endings == [PASSED] * 2, first + second
    assert [line.split()[1] for line in first.splitlines() if line.startswith("Stage")] == ["1", "2", "3", "4"]
    assert "only an NVIDIA H200 has confirmed them." in first
    assert (first.splitlines()[-1], second) == ("All checks passed.", "")
    assert not [*(tmp_path / "checkpoints").iterdir()]


def start_command(*arguments, launcher=(), **variables):
    words = [python(), *launcher, "-m", "lightning_slowmo.commands.check", "--timeout", str(round(60 * busy()))]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", **variables}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([*words, *arguments], text=True, env=environment, **pipes)


def output_of(process):
    try:
        output, errors = process.communicate(timeout=900 * busy())
    finally:
        process.kill()
    assert process.returncode == 0, output + errors
    return output


@pytest.mark.slow
@pytest.mark.parametrize(("launched", "ranks"), [(None, 2), (1, 2), (3, 3)])
def test_the_command_passes_alone_and_under_torchrun(launched, ranks):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(launched)]
    output = output_of(start_command(launcher=torchrun if launched else []))
    assert output.count("gloo uses") == ranks
    assert output.count("the resume is exact") == len(DEFAULT_PRESETS)
    assert output.endswith("All checks passed.\n")


@pytest.mark.slow
def test_nodes_that_are_started_with_node_rank_check_each_other():
    where = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    first, second = map(output_of, [start_command("slowmo", NODE_RANK=node, **where) for node in "01"])
    assert first.count("gloo uses") == 2
    assert first.endswith("All checks passed.\n")
    assert "gloo uses" not in second
    assert second.endswith("All checks passed. Node 0 has printed the results.\n")


def expecting_a_third_rank(rank):
    os.environ["WORLD_SIZE"] = "3"


def test_a_missing_rank_is_named(tmp_path):
    endings, outputs = run_check(tmp_path, prepare=expecting_a_third_rank, timeout=3)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 1 of 4 (ranks), at the roll call" in outputs[0]
    assert "missing ranks: 2." in outputs[0]


def test_missing_ranks_are_named_with_a_timeout_shorter_than_rank_0_lingers(tmp_path):
    endings, outputs = run_check(tmp_path, prepare=expecting_a_third_rank, timeout=1, keep=["lingering"])
    assert endings == [FAILED] * 2
    assert "missing ranks: " in outputs[0]


def killing_rank_1(rank):
    return rank == 1 and patch.object(Engine, "finish", lambda _: os.kill(os.getpid(), signal.SIGKILL))


def test_a_killed_rank_is_named(tmp_path):
    endings, outputs = run_check(tmp_path, "slowmo", prepare=killing_rank_1, keep=["lingering"])
    assert endings == [FAILED, f"died with exit code {-signal.SIGKILL}"]
    assert "FAILED in stage 3 of 4 (syncs), at slowmo" in outputs[0]
    assert "No sign of life from rank 1." in outputs[0]


def stalling_rank_1(rank):
    return rank == 1 and patch("torch.distributed.init_process_group", lambda *_, **__: time.sleep(3600))


def test_a_wait_that_never_ends_is_limited_and_reported_on_each_node(tmp_path):
    endings, outputs = run_check(tmp_path, per_node=1, prepare=stalling_rank_1, timeout=3, keep=["lingering"])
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


def dropping_outer_steps_in_the_fused_kernel(rank):
    return patch("lightning_slowmo.kernels.fused.FusedKernels.add_decoded", lambda *_: None)


def test_a_fused_kernel_that_drops_the_outer_steps_is_found(tmp_path):
    pytest.importorskip("numba")
    endings, outputs = run_check(tmp_path, "lean", prepare=dropping_outer_steps_in_the_fused_kernel)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 3 of 4 (syncs), at lean, float32 against float64" in "".join(outputs)
    assert "Next: rerun with SLOWMO_KERNELS=plain" in "".join(outputs)


def dropping_them_only_in_the_trainer(rank):
    return patch.object(command, "check_fits", dropping_outer_steps_in_the_fused_kernel(rank)(command.check_fits))


def test_a_fault_of_the_trainers_float32_path_is_found(tmp_path):
    pytest.importorskip("numba")
    endings, outputs = run_check(tmp_path, "lean", prepare=dropping_them_only_in_the_trainer)
    assert endings == [FAILED] * 2
    assert "lean, Trainer in float64 against simulation: distance" in outputs[0]
    assert "FAILED in stage 4 of 4 (Trainer), at lean, Trainer against simulation" in "".join(outputs)


@contextmanager
def shrinking_the_second_shard(rank):
    """Let the second process of each worker get averages that are 1 % short, in the presets' fits alone."""
    mean = Workers.mean
    shrinking = patch.object(Workers, "mean", lambda workers, x: mean(workers, x.mul_(0.99 if rank % 2 else 1)))
    names = "check_resume", "check_against_simulation"
    with patch.multiple(Fits, **{name: shrinking(getattr(Fits, name)) for name in names}):
        yield


def test_a_repeatable_fault_in_a_divided_sync_is_found(tmp_path):
    arguments = "slowmo", "--processes-per-worker", "all"
    endings, outputs = run_check(tmp_path, *arguments, size=4, prepare=shrinking_the_second_shard, keep=["ddp"])
    assert endings == [FAILED] * 4
    assert "FAILED in stage 4 of 4 (Trainer), at slowmo, Trainer against simulation" in "".join(outputs)


def test_quantized_fsdp_passes_on_two_nodes(tmp_path):
    endings, outputs = run_check(tmp_path, "quantized_fsdp", size=4)
    assert endings == [PASSED] * 4, outputs
    assert "quantized_fsdp: all ranks end with equal weights, and the resume is exact" in outputs[0]
    assert "quantized_fsdp against exact gradients: distance" in outputs[0]


def zeroing_the_buckets_of_rank_3(rank):
    launch = BucketAllReduce.launch

    def launch_zeros(all_reduce, index, parameters, gradients, **options):
        return launch(all_reduce, index, parameters, gradients.zero_(), **options)

    return rank == 3 and patch.object(BucketAllReduce, "launch", launch_zeros)


@pytest.mark.slow
def test_a_lost_gradient_shard_is_found_although_the_replicas_agree(tmp_path):
    endings, outputs = run_check(tmp_path, "quantized_fsdp", size=4, prepare=zeroing_the_buckets_of_rank_3)
    assert endings == [FAILED] * 4
    assert "FAILED in stage 4 of 4 (Trainer), at quantized_fsdp against exact gradients" in "".join(outputs)


@contextmanager
def in_teams_of_two(rank):
    """Let four workers stand for a large job, and check that no process simulates more than its team."""
    with patch.object(teams, "TEAM", 2), patch.object(Workers, "simulated", wraps=Workers.simulated) as simulated:
        yield
    assert {call.args[0] for call in simulated.call_args_list} == {2, 3}  # three stand for any number in float32


@pytest.mark.parametrize("per_node", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_a_large_job_passes_in_teams(per_node, tmp_path):
    options = {"size": 4, "per_node": per_node, "prepare": in_teams_of_two, "keep": ["ddp"]}
    endings, outputs = run_check(tmp_path, "slowmo_osgp", **options)
    assert endings == [PASSED] * 4, outputs
    assert "run in 2 teams" in outputs[0]
    assert outputs[0].endswith("All checks passed.\n")


@contextmanager
def shrinking_in_the_second_team(rank):
    with patch.object(teams, "TEAM", 2), shrinking_the_second_shard(rank if rank > 1 else 0):
        yield


def test_a_fault_in_another_team_is_named_with_its_rank_in_the_job(tmp_path):
    endings, outputs = run_check(tmp_path, "slowmo", size=4, per_node=1, prepare=shrinking_in_the_second_team)
    assert endings == [FAILED] * 4
    assert "at slowmo, Trainer against simulation, on rank 2:" in outputs[0]
    assert "Ranks above it: 2, 3." in outputs[0]


@pytest.mark.parametrize("per_node", [2, pytest.param(1, marks=pytest.mark.slow)])
def test_the_quantized_hook_passes_in_a_real_ddp(per_node, tmp_path):
    endings, outputs = run_check(tmp_path, "quantized", per_node=per_node)
    assert endings == [PASSED] * 2, outputs
    assert "quantized, Trainer in float64 against simulation: distance" in outputs[0]
    assert "quantized with error feedback, Trainer in float64 against simulation: distance" in outputs[0]


def test_two_bits_pass_in_a_real_ddp_with_their_kernels(tmp_path):
    endings, outputs = run_check(tmp_path, "quantized_2bit")
    assert endings == [PASSED] * 2, outputs
    assert "quantized_2bit, kernels for 2 nodes of 4: plain" in outputs[0]
    assert "quantized_2bit, Trainer in float64 against simulation: distance" in outputs[0]


def repeating_the_first_peers_gradient(rank):
    """Let each owner get rank 0's part from everybody. The ranks still agree, and a resume is still exact."""
    all_to_all = CollectivePeers.all_to_all

    def from_the_first(peers, rows):
        received = all_to_all(peers, rows)
        return received[:1].repeat(peers.size, 1) if rows.stride(0) else received  # an all-gather has one row

    return patch.object(CollectivePeers, "all_to_all", from_the_first)


def test_a_fault_in_the_quantized_hook_is_found_although_the_ranks_agree(tmp_path):
    endings, outputs = run_check(tmp_path, "quantized", prepare=repeating_the_first_peers_gradient)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 4 of 4 (Trainer), at quantized, Trainer against simulation" in "".join(outputs)


def test_a_single_worker_is_refused(tmp_path):
    endings, outputs = run_check(tmp_path, "--processes-per-worker", "all")
    assert endings == [FAILED] * 2
    assert "All processes form one worker" in "".join(outputs)
