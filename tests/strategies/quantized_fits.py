"""A model with several kinds of tensors, and DDP with the numpy reference of the quantized all-reduce as its hook."""

from hashlib import sha256
from itertools import accumulate

import lightning as L
import numpy as np
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader

from tests.algorithms.quantized_reference import ErrorFeedback, averaged, averaged_with_feedback, whole_groups


class ReferenceDDP(DDPStrategy):
    """Gathers all ranks' gradients, and computes their quantized mean in numpy. Sparse ones take DDP's all-reduce."""

    def __init__(self, bits=4, per_node=1, nodes=None, error_feedback=False, **options):
        super().__init__(**options)
        self.nodes, self.error_feedback, self.phases, self.passes_of_run = nodes, error_feedback, {}, 0
        self.bits, self.per_node, self.step, self.passes = bits, per_node, 0, 0

    def configure_ddp(self):
        super().configure_ddp()
        trained = [p for p in self.model.parameters() if p.requires_grad]
        *firsts, self.groups = accumulate((whole_groups(p.shape, real_numel(p)) for p in trained), initial=0)
        self.first_group = dict(zip(trained, firsts, strict=True))
        self.model.register_comm_hook(self, ReferenceDDP.average)

    def average(self, bucket):
        if (step := self.lightning_module.global_step) != self.step:
            self.step, self.passes = step, 0
        x = bucket.buffer()
        if x.is_sparse:
            dist.all_reduce(x.div_(self.world_size))
        else:
            self.average_dense(torch.view_as_real(x).view(-1) if x.is_complex() else x, bucket.parameters())
        self.passes += bucket.is_last()
        self.passes_of_run += bucket.is_last()
        if bucket.is_last() and self.passes_of_run == 1:  # the errors of a run's first pass are not kept
            self.phases.clear()
        future = torch.futures.Future()
        future.set_result(x)
        return future

    def average_dense(self, x, parameters):
        precise = x.to(torch.promote_types(x.dtype, torch.float32))
        ranks = [torch.empty_like(precise) for _ in range(self.world_size)]
        dist.all_gather(ranks, precise)
        nodes = self.nodes or [rank // self.per_node for rank in range(self.world_size)]
        sums = [torch.stack(ranks)[[each == node for each in nodes]].double().sum(0) for node in dict.fromkeys(nodes)]
        workers = (torch.stack(sums) * (len(sums) / len(nodes))).to(precise.dtype)
        sizes = [real_numel(p) for p in parameters]
        for p, out, gradients in zip(parameters, x.split(sizes), workers.split(sizes, 1), strict=True):
            place = self.first_group[p], whole_groups(p.shape, len(out)), self.groups, self.step * 2**20 + self.passes
            with np.errstate(invalid="ignore"):
                if self.error_feedback:
                    phases = self.phases.setdefault(p, [ErrorFeedback(self.bits) for _ in range(len(workers) + 1)])
                    mean = averaged_with_feedback(gradients.numpy(), place[1], phases)
                else:
                    mean = averaged(gradients.numpy(), *place, self.bits)
            out.copy_(torch.from_numpy(mean).to(precise.dtype))


def real_numel(p):
    return p.numel() * (1 + p.is_complex())


class Network(nn.Module):
    """A convolution in channels-last, and a matrix that fills a bucket and ends within a tile."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.convolution = nn.Conv2d(3, 20, 3).to(memory_format=torch.channels_last)
        self.hidden, self.head = nn.Linear(80, 901), nn.Linear(901, 3)

    def forward(self, x):
        return (self.head(self.hidden(self.convolution(x).flatten(1).tanh()).tanh()) - x[:, :, 0, 0]).square().mean()


def images(rank, batches=4):
    return torch.randn(batches, 5, 3, 4, 4, generator=torch.Generator().manual_seed(rank))


def loader(rank, batches=4):
    return DataLoader(images(rank, batches), batch_size=None)


class Steps:
    """The hooks of a LightningModule of either package that trains :class:`Network`."""

    def __init__(self):
        super().__init__()
        self.network, self.history = Network(), []

    def training_step(self, batch, _):
        return self.network(batch)

    def on_train_batch_end(self, *_):
        self.history.append(digest(self))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.02, momentum=0.9)


class Module(Steps, L.LightningModule):
    pass


class Overflows(Module):
    """Its gradient overflows in one element of a matrix, in the second step of rank 1."""

    def training_step(self, batch, index):
        scale = torch.inf if (self.global_rank, self.global_step) == (1, 1) else 0.0
        return self.network(batch) + scale * self.network.hidden.weight[500, 3]


def digest(module):
    """Return a checksum of the parameters' bits."""
    return sha256(weights(module).view(torch.uint8).numpy()).hexdigest()


def weights(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])
