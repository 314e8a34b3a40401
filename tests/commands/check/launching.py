"""Runs the stages of ``slowmo-check`` on the harness's processes, after a test has prepared each of them."""

import os
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.emulated_gpu.device import CARD, PretendAccelerator
from lightning_slowmo.commands import link
from lightning_slowmo.commands.check import kernels, monitor
from lightning_slowmo.commands.check.command import check, parse
from lightning_slowmo.commands.check.fits import Fits
from lightning_slowmo.commands.check.job import find_job, launcher
from lightning_slowmo.communication import startup
from lightning_slowmo.quantized import hook_transport
from lightning_slowmo.strategies.adapters.ddp_constructor import SKIPPED
from tests.gpu.emulated_trainer import emulated_gpu_with_nccl
from tests.gpu.nccl import FutureOnStreams
from tests.harness import busy, run_trainers

PASSED, FAILED = "passed", "died with exit code 1"

SHORTCUTS = {
    # The first failure is printed in any case. Lingering lets each node print it once, and tells live ranks from dead
    # ones. So keep it if a test reads that diagnosis, or the output of a second node.
    "lingering": [patch.object(monitor, "LINGER", 0), patch.object(startup, "LINGER", 0)],
    "large samples": [patch.object(link, "MOST", 4 * link.FEWEST), patch.dict(kernels.GROUPS, cpu=2**8)],
    # These two fits are the same for all presets.
    "ddp": [patch.object(Fits, "check_against_ddp", lambda _: None)],
}
"""What a check does without, unless its test keeps it."""


class Outcome(NamedTuple):
    """How each rank has ended, and what it has printed."""

    endings: list[str]
    outputs: list[str]


class PretendDDP(DistributedDataParallel):
    """Stands for DDP on the emulated GPU. Each gradient is a bucket, which goes to the hook if there is one."""

    static_graph, bucket_bytes_cap = False, 0

    def __init__(self, module, process_group=None, **_):
        torch.nn.Module.__init__(self)
        SKIPPED[self] = "nothing"
        self.module, self.process_group, self.hook = module, process_group or dist.group.WORLD, None
        self.parameters_to_ignore = set()
        for p in module.parameters():
            p.register_post_accumulate_grad_hook(self._average)

    def _get_ddp_logging_data(self):
        return {}

    def register_comm_hook(self, state, hook):
        self.hook = partial(hook, state)

    def forward(self, *arguments):
        self.indices = count()
        return self.module(*arguments)

    def _average(self, p):
        if self.hook is None:
            dist.all_reduce(p.grad.div_(self.process_group.size()), group=self.process_group)
            return
        index, buffer = next(self.indices), p.grad.flatten().clone()
        bucket = SimpleNamespace(index=lambda: index, buffer=lambda: buffer, parameters=lambda: [p])
        bucket.is_last = lambda: True  # since it is awaited at once
        p.grad.copy_(self.hook(bucket).wait().view_as(p))


def run_check(folder, *arguments, size=2, per_node=2, gpus=False, gpus_seen=None, prepare=None, timeout=60, keep=()):
    """Run the check. ``prepare(rank)`` may change a process, and return a context that stays open in it."""
    arguments = ["--folder", str(folder / "checkpoints"), "--timeout", str(round(timeout * busy())), *arguments]
    settings = folder, arguments, per_node, gpus, gpus_seen, prepare, [*keep]
    endings = run_trainers(size, _run_rank, *settings, limit=600, expect_failure=True)
    return Outcome(endings, [(folder / f"{rank}.txt").read_text() for rank in range(size)])


def gpu_with_uuid(uuid):
    return patch("torch.cuda.get_device_properties", return_value=SimpleNamespace(name="Emulated", uuid=uuid))


def _run_rank(rank, folder, arguments, per_node, gpus, gpus_seen, prepare, keep):
    os.environ |= {"GROUP_RANK": str(rank // per_node), "LOCAL_RANK": str(rank % per_node)}
    with ExitStack() as stack:
        sys.stdout = stack.enter_context(Path(folder, f"{rank}.txt").open("w"))
        stack.callback(setattr, sys, "stdout", sys.__stdout__)
        stack.enter_context(patch("torch.cuda.device_count", return_value=0))
        for name in SHORTCUTS.keys() - keep:
            for shortcut in SHORTCUTS[name]:
                stack.enter_context(shortcut)
        job = find_job(launcher(), None)
        if gpus:
            card, _ = stack.enter_context(emulated_gpu_with_nccl())
            stack.enter_context(patch("lightning.pytorch.strategies.ddp.DistributedDataParallel", PretendDDP))
            stack.enter_context(patch.object(hook_transport, "Future", FutureOnStreams))
            stack.enter_context(gpu_with_uuid(f"GPU-{rank}"))
            stack.enter_context(patch("torch.cuda.nccl.version", return_value=(2, 30, 0)))
            job = replace(
                job, device=CARD, accelerator=PretendAccelerator(), backend="nccl", visible_gpus=gpus_seen or per_node
            )
        if prepare and (context := prepare(rank)):
            stack.enter_context(context)
        check(parse(arguments), job)
    assert not (gpus and card.races)
    return PASSED
