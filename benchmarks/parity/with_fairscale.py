"""FairScale's ``SlowMoDistributedDataParallel``, by itself or as fairseq's backend."""

from collections.abc import Collection
from contextlib import nullcontext
from statistics import fmean
from typing import Any
from unittest.mock import Mock, patch

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from benchmarks.parity import image_loop
from benchmarks.parity.conventions import Convention
from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import Images


def train(rank: int, run: Run[Images], sgp: bool = False, nprocs_per_node: int = 1, **arguments: Any) -> None:
    """Classify images under FairScale's wrapper, with its arguments. ``sgp`` selects that base algorithm."""
    dist.init_process_group("gloo")
    wrapper = wrapper_class(run.aligned)
    if sgp:
        from fairscale.experimental.nn.data_parallel import SlowMoBaseAlgorithm

        arguments["slowmo_base_algorithm"] = SlowMoBaseAlgorithm.SGP
    model = wrapper(run.task.network(), nprocs_per_node=nprocs_per_node, **arguments)
    optimizer = image_loop.sgd(model)
    for _ in image_loop.updates(rank, run, model, optimizer):
        model.perform_slowmo(optimizer)
    dist.barrier()


def wrapper_class(aligned: Collection[Convention]) -> type:
    """Return a subclass of FairScale's wrapper that runs on a CPU in float64, and follows some of our conventions."""
    _do_without_cuda()
    with patch.object(torch.jit, "script", lambda function: function, create=True):  # torch 2.16 has removed it
        from fairscale.experimental.nn.data_parallel import SlowMoDistributedDataParallel

    class Aligned(SlowMoDistributedDataParallel):
        def __init__(self, module: nn.Module, **arguments: Any) -> None:
            super().__init__(module, **arguments)
            self.rates: list[float] = []
            if Convention.ANCHOR in aligned:
                self._init_global_momentum_buffers(torch.optim.SGD(module.parameters()))

        def _init_global_momentum_buffers(self, optimizer: Optimizer) -> None:
            with patch("torch.float32", torch.float64):  # it asserts float32, but computes in the weights' type
                super()._init_global_momentum_buffers(optimizer)

        def perform_slowmo(self, optimizer: Optimizer, *arguments: Any) -> None:
            (group,) = optimizer.param_groups
            self.rates.append(group["lr"])
            rate = fmean(self.rates[-self.slowmo_frequency :]) if Convention.RATE in aligned else group["lr"]
            is_slow_update = self._should_perform_slowmo()
            skips_gossip = self.sgp and (self._should_allreduce_params() or not self._should_perform_sgp())
            with patch.dict(group, lr=rate):
                super().perform_slowmo(optimizer, *arguments)
            if is_slow_update and Convention.MOMENTUM in aligned:
                optimizer.state.clear()
            if skips_gossip and Convention.PEER in aligned:
                self.dist_config["gossipers"][torch.float64].refresh_peers_()

    return Aligned


def _do_without_cuda() -> None:
    """Make FairScale's calls of CUDA do nothing in this process. They only move tensors and wait for streams."""
    torch.Tensor.cuda = torch.Tensor.pin_memory = lambda tensor: tensor
    torch.cuda.synchronize = lambda: None
    torch.cuda.current_stream = Mock()
    torch.cuda.stream = nullcontext
