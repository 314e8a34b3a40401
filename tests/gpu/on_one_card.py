"""The GPU of a test, real or emulated, and several processes on it that talk over NCCL as if on different hosts."""

import os
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import pytest
import torch

from benchmarks.emulated_gpu.device import CARD, Pretend, PretendAccelerator
from lightning_slowmo.commands.check.job import as_a_host_of_its_own
from tests import harness
from tests.gpu.emulated_trainer import Scaling, emulated_gpu_with_nccl

BOTH = "cpu:gloo,cuda:nccl"
"""Lets the same processes run on the GPU and, for comparison, on the CPU."""

OVER_SOCKETS = {
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_P2P_DISABLE": "1",
    "NCCL_SHM_DISABLE": "1",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",  # as the strategies set it, which here do not make the default group
}


class GPU(NamedTuple):
    """A real GPU, or the emulated one."""

    emulated: bool

    @property
    def device(self) -> torch.device:
        return CARD if self.emulated else torch.device("cuda", 0)

    @property
    def accelerator(self) -> Any:
        return PretendAccelerator() if self.emulated else "gpu"

    def float16(self) -> dict[str, Any]:
        """Return the Trainer's arguments for a gradient scaler."""
        return {"plugins": [Scaling()]} if self.emulated else {"precision": "16-mixed"}

    def present(self) -> Any:
        """Return a context in which this process has the GPU."""
        return Pretend() if self.emulated else nullcontext()

    def run(self, size: int, function: Callable, *arguments: Any, limit: float = 300.0, **options: Any) -> list:
        """Call ``function(rank, gpu, *arguments)`` on ``size`` processes that a launcher has started, one a host."""
        return harness.run_trainers(
            size, _on_a_host_of_its_own, self, function, arguments, environment=OVER_SOCKETS, limit=limit, **options
        )


needs_a_gpu = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")]
REAL = pytest.param(GPU(emulated=False), id="real", marks=needs_a_gpu)
on_both_gpus = pytest.mark.parametrize("gpu", [REAL, pytest.param(GPU(emulated=True), id="emulated")])
"""Runs a test on a real GPU for ``make gpu``, and on the emulated one for CI."""


def _on_a_host_of_its_own(rank: int, gpu: GPU, function: Callable, arguments: tuple) -> Any:
    os.environ |= as_a_host_of_its_own(rank)
    if not gpu.emulated:
        return function(rank, gpu, *arguments)
    with emulated_gpu_with_nccl() as (card, _):
        result = function(rank, gpu, *arguments)
    assert not card.races, card.races[:3]
    return result
