"""Runs the stages of ``slowmo-check`` on the harness's processes, after a test has prepared each of them."""

import os
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from benchmarks.emulated_gpu.device import CARD, PretendAccelerator
from lightning_slowmo.self_check.command import check, parse
from lightning_slowmo.self_check.job import find_job, launcher
from tests.gpu.emulated_trainer import emulated_gpu_with_nccl
from tests.harness import busy, run_trainers

PASSED, FAILED = "passed", "died with exit code 1"


class Outcome(NamedTuple):
    """How each rank has ended, and what it has printed."""

    endings: list[str]
    outputs: list[str]


def run_check(folder, *arguments, size=2, per_node=2, gpus=False, prepare=None, timeout=60):
    """Run the check. ``prepare(rank)`` may change a process, and return a context that stays open in it."""
    arguments = ["--folder", str(folder / "checkpoints"), "--timeout", str(round(timeout * busy())), *arguments]
    settings = folder, arguments, per_node, gpus, prepare
    endings = run_trainers(size, _run_rank, *settings, limit=600, expect_failure=True)
    return Outcome(endings, [(folder / f"{rank}.txt").read_text() for rank in range(size)])


def gpu_with_uuid(uuid):
    return patch("torch.cuda.get_device_properties", return_value=SimpleNamespace(name="Emulated", uuid=uuid))


def _run_rank(rank, folder, arguments, per_node, gpus, prepare):
    os.environ |= {"GROUP_RANK": str(rank // per_node), "LOCAL_RANK": str(rank % per_node)}
    with ExitStack() as stack:
        sys.stdout = stack.enter_context(Path(folder, f"{rank}.txt").open("w"))
        stack.callback(setattr, sys, "stdout", sys.__stdout__)
        stack.enter_context(patch("torch.cuda.device_count", return_value=0))
        job = find_job(launcher(), None)
        if gpus:
            card, _ = stack.enter_context(emulated_gpu_with_nccl())
            stack.enter_context(gpu_with_uuid(f"GPU-{rank}"))
            stack.enter_context(patch("torch.cuda.nccl.version", return_value=(2, 30, 0)))
            job = replace(job, device=CARD, accelerator=PretendAccelerator(), backend="nccl")
        if prepare and (context := prepare(rank)):
            stack.enter_context(context)
        check(parse(arguments), job)
    assert not (gpus and card.races)
    return PASSED
