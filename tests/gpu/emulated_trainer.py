"""What a Trainer needs to run on the emulated GPU, in place of the parts of torch that do not know it."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import torch
import torch.distributed as dist
from lightning.pytorch.plugins.precision import MixedPrecision

from benchmarks.emulated_gpu.streams import PretendWithStreams
from tests.gpu.nccl import PretendNCCL


class AllReducesGradients(torch.nn.Module):
    """Stands for DistributedDataParallel, whose C++ does not know the pretend GPU."""

    static_graph = True  # so that Lightning asks for no statistics

    def __init__(self, module, process_group=None, **_):
        super().__init__()
        self.module = module
        for p in module.parameters():
            p.register_post_accumulate_grad_hook(partial(self._average, process_group))

    @staticmethod
    def _average(group, p):
        dist.all_reduce(p.grad.div_(dist.get_world_size(group)), group=group)

    def forward(self, *arguments):
        return self.module(*arguments)


class Scaling(MixedPrecision):
    """Scales the loss without autocast, which does not know the pretend GPU."""

    def __init__(self):
        super().__init__("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4.0))

    def autocast_context_manager(self):
        return torch.autocast("cpu", enabled=False)


@contextmanager
def emulated_gpu_with_nccl() -> Iterator[tuple[PretendWithStreams, PretendNCCL]]:
    """Give this process a GPU with streams, NCCL and DDP in this context."""
    with (
        PretendWithStreams() as card,
        PretendNCCL() as nccl,
        patch("lightning.pytorch.strategies.ddp.DistributedDataParallel", AllReducesGradients),
        patch("lightning.pytorch.strategies.DDPStrategy._register_ddp_hooks"),
    ):
        yield card, nccl
