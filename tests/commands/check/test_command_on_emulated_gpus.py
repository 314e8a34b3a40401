"""``slowmo-check`` passes on healthy emulated GPUs, and names each fault that is planted in one of them."""

from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

import pytest

from lightning_slowmo.commands.check import command
from lightning_slowmo.commands.check.options import DEFAULT_PRESETS
from lightning_slowmo.communication import transfer
from lightning_slowmo.kernels import orthogonalize
from tests.commands.check.launching import FAILED, PASSED, gpu_with_uuid, run_check

pytestmark = pytest.mark.processes


@pytest.mark.slow
@pytest.mark.parametrize(("processes_per_worker", "presets"), [("all", ["lean", "quantized"]), ("1", DEFAULT_PRESETS)])
def test_two_nodes_of_two_gpus_pass(processes_per_worker, presets, tmp_path):
    arguments = *presets, "--processes-per-worker", processes_per_worker
    endings, outputs = run_check(tmp_path, *arguments, size=4, gpus=True, keep=["ddp"])
    assert endings == [PASSED] * 4, outputs
    assert all(f"cuda:3 (Emulated, GPU-{rank}, TF32 off)" in outputs[0] for rank in range(4))
    assert "blocking collectives over nccl: right" in outputs[0]
    assert ("within a worker over nccl: right" in outputs[0]) == (processes_per_worker == "all")
    assert outputs[0].count("against CPU: distance") == 2 * len(presets)
    assert "Warning" not in outputs[0]
    assert outputs[0].endswith("All checks passed.\n")


def zeroing_a_message(rank, number=5):
    """Let a background message of rank 1 leave before its copy from the GPU has arrived, as in a race of streams."""
    fetched, calls = transfer.fetched, count(1)

    def too_early(x):
        wait = fetched(x)
        return (lambda: wait().zero_()) if rank == 1 and next(calls) == number else wait

    return patch.object(transfer, "fetched", too_early)


@contextmanager
def zeroing_a_message_of_a_sync(rank):
    with patch.object(command, "check_syncs", zeroing_a_message(rank)(command.check_syncs)):
        yield


def test_a_zeroed_pattern_is_named_with_its_collective_and_path(tmp_path):
    endings, outputs = run_check(tmp_path, "lean", gpus=True, prepare=zeroing_a_message)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 2 of 4 (collectives), at background transfers over gloo, on rank" in "".join(outputs)
    assert "has delivered are wrong" in "".join(outputs)


def test_a_zeroed_message_of_a_sync_is_found_although_the_ranks_agree(tmp_path):
    endings, outputs = run_check(tmp_path, "lean", gpus=True, prepare=zeroing_a_message_of_a_sync)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 3 of 4 (syncs), at lean, processes against simulation, on rank" in "".join(outputs)
    assert "CUDA_LAUNCH_BLOCKING=1" in "".join(outputs)


def skipping_the_orthogonalization(rank):
    return patch.object(orthogonalize, "newton_schulz", lambda matrix: matrix.clone())


def test_a_skipped_orthogonalization_is_found_by_the_cpu(tmp_path):
    endings, outputs = run_check(tmp_path, "lean", gpus=True, prepare=skipping_the_orthogonalization)
    assert endings == [FAILED] * 2
    assert "lean, processes against simulation: distance" in outputs[0]
    assert "FAILED in stage 3 of 4 (syncs), at lean, GPU in float64 against CPU, on rank 0" in "".join(outputs)


def sharing_a_gpu(rank):
    return gpu_with_uuid("GPU-0")


def test_two_ranks_on_one_gpu_are_named_once_before_nccl_starts(tmp_path):
    endings, outputs = run_check(tmp_path, gpus=True, prepare=sharing_a_gpu, keep=["lingering"])
    assert endings == [FAILED] * 2
    assert "".join(outputs).count("on rank 1:\n  Ranks 0 and 1 share the GPU GPU-0") == 1
    assert "Stage 2" not in outputs[0]


def test_processes_that_see_only_their_own_gpu_are_told_sruns_option(tmp_path):
    endings, outputs = run_check(tmp_path, gpus=True, gpus_seen=1)
    assert endings == [FAILED] * 2
    assert "FAILED in stage 1 of 4 (ranks), at the GPUs, on rank 0:\n  Its node has 2 processes" in "".join(outputs)
    assert "replace --gpus-per-task" in "".join(outputs)


def finding_the_gpu_busy(rank):
    error = RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable\nFor debugging consider ...")
    return rank == 1 and patch("torch.cuda.set_device", side_effect=error)


def test_a_gpu_in_exclusive_process_mode_is_explained(tmp_path):
    endings, outputs = run_check(tmp_path, gpus=True, prepare=finding_the_gpu_busy)
    assert endings == [FAILED] * 2
    assert "busy or unavailable\nNext: the GPU is probably in exclusive-process mode" in "".join(outputs)


def test_gpus_without_a_process_are_named(tmp_path):
    endings, outputs = run_check(tmp_path, "local_sgd", per_node=1, gpus=True, gpus_seen=8, keep=["ddp"])
    assert endings == [PASSED] * 2, outputs
    assert "has 8 GPUs, of which this job checks only 1." in outputs[0]


def timing_out_in_the_pipeline(rank):
    return patch("lightning_slowmo.quantized.pipeline.Pipeline.submit", side_effect=RuntimeError("NCCL timeout"))


@pytest.mark.slow
def test_a_timeout_of_the_overlapping_communicators_names_their_switch(tmp_path):
    options = {"prepare": timing_out_in_the_pipeline, "keep": ["lingering"]}
    endings, outputs = run_check(tmp_path, "quantized", size=4, gpus=True, **options)
    assert endings == [FAILED] * 4
    assert "Next: if it has hung, rerun with SLOWMO_NODE_OVERLAP=0" in "".join(outputs)
