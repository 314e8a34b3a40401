"""A stand-in for DDP's reducer on the emulated GPU, its gradients, and their mean in numpy."""

from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.strategies.adapters.ddp_constructor import SKIPPED
from tests.algorithms.quantized_reference import averaged_model

SHAPES = (24, 16), (300,), (5, 3, 3, 7), (64, 20), (4,)


class Reducer(DistributedDataParallel):
    """Calls the hook as DDP does, whose C++ does not know the emulated GPU."""

    bucket_bytes_cap = 2**20

    def __init__(self, parameters):
        nn.Module.__init__(self)
        self.parameters_to_ignore, SKIPPED[self] = set(), "nothing"
        self.module, self.process_group = nn.ParameterList(parameters), dist.group.WORLD

    def register_comm_hook(self, state, hook):
        self.state, self.hook = state, hook

    def launch(self, index, buffer, members, last):
        methods = {"index": index, "buffer": buffer, "parameters": [self.module[i] for i in members], "is_last": last}
        return self.hook(self.state, SimpleNamespace(**{k: (lambda v=v: v) for k, v in methods.items()}))

    def backward(self, gradients, buckets):
        """Fill each bucket and launch it; then wait for all, and read the results."""
        futures = []
        for index, members in enumerate(buckets):
            buffer = torch.cat([gradients[i].flatten() for i in members])
            futures.append(self.launch(index, buffer, members, last=index == len(buckets) - 1))
        results = {}
        for members, future in zip(buckets, futures, strict=True):
            parts = future.wait().clone().split([gradients[i].numel() for i in members])
            results |= {i: part.view_as(gradients[i]) for i, part in zip(members, parts, strict=True)}
        return [results[i] for i in range(len(gradients))]


def gradients_of(rank, step):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randn(shape, generator=generator) for shape in SHAPES]


def draw_on_the_cpu(all_reduce, backward_pass, worker, device, draw=QuantizedAllReduce.draw):
    """Draw on the GPU, but return the CPU's words, which the reference knows."""
    words = draw(all_reduce, backward_pass, worker, device)
    return words.copy_(draw(all_reduce, backward_pass, worker, torch.device("cpu")), non_blocking=True)


def reference(nodes, step):
    """Return the result in numpy. A node sends its sum, divided by the mean size of the nodes."""
    workers = [[rank for rank, other in enumerate(nodes) if other == node] for node in dict.fromkeys(nodes)]
    by_tensor = [*map(np.stack, zip(*(gradients_of(rank, step) for rank in range(len(nodes))), strict=True))]
    share = len(workers) / len(nodes)
    sent = [[np.float32(x[ranks].sum(0, np.float64) * share) for x in by_tensor] for ranks in workers]
    return [*map(torch.from_numpy, averaged_model(sent, step))]
