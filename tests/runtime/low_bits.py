"""Optimizers whose state consists of torchao's tensor subclasses, and a model that is large enough for it."""

from importlib.util import find_spec

import lightning as L
import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from lightning_slowmo.communication.layout import local_shard

needs_torchao = pytest.mark.skipif(not find_spec("torchao"), reason="torchao is not installed: make setup")

ADAMS = "AdamW8bit", "AdamW4bit", "AdamWFp8"
WIDTH = 64
"""torchao packs the state of parameters with at least 64 x 64 elements."""


def uncompiled():
    """Return the context in which torchao does not compile its step, which would take a minute."""
    return torch.compiler.set_stance("force_eager")


def in_8_bits(x):
    from torchao.optim.subclass_8bit import OptimState8bit

    return OptimState8bit.zeros(x.shape, block_size=4).copy_(x.detach())


class Momentum8bit(torch.optim.Optimizer):
    """SGD with an 8-bit momentum."""

    def __init__(self, params, lr=0.05, momentum=0.9):
        super().__init__(params, {"lr": lr, "momentum": momentum})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                old = self.state[p].setdefault("momentum_buffer", in_8_bits(torch.zeros_like(p)))
                old.copy_(new := group["momentum"] * old.dequantize() + p.grad)
                p.sub_(group["lr"] * new)


class Anchored8bit(torch.optim.Optimizer):
    """SGD that pulls the weights towards an 8-bit copy of them, which follows slowly."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                slow = self.state[p].setdefault("slow", in_8_bits(p))
                p.sub_(group["lr"] * p.grad).lerp_(slow.dequantize(), 0.1)
                slow.copy_(slow.dequantize().lerp(p, 0.5))


def optimizer_named(name, parameters):
    import torchao.optim

    own = {"Momentum8bit": Momentum8bit, "Anchored8bit": Anchored8bit}
    return own[name](parameters) if name in own else getattr(torchao.optim, name)(parameters, lr=0.01)


class Wide(L.LightningModule):
    """One layer, which learns to permute its input. Under a device mesh it is sharded."""

    def __init__(self, optimizer="AdamW8bit", rows=WIDTH):
        super().__init__()
        self.optimizer, self.layer = optimizer, nn.Linear(WIDTH, rows)
        generator = torch.Generator().manual_seed(0)
        for p in self.parameters():
            nn.init.normal_(p, std=0.1, generator=generator)

    def configure_model(self):
        if self.device_mesh is not None:
            fully_shard(self, mesh=self.device_mesh["data_parallel"])

    def forward(self, x):
        return (self.layer(x)[:, -WIDTH:] - x.roll(1, 1)).square().mean() + self.layer(x).square().mean()

    def training_step(self, x):
        return self(x)

    def validation_step(self, x):
        self(x)

    def configure_optimizers(self):
        return optimizer_named(self.optimizer, self.parameters())


def batches(rank, count=8):
    return torch.randn(count, 4, WIDTH, generator=torch.Generator().manual_seed(rank))


def described(optimizer):
    """Return this process's weights and optimizer state, each as the name of its class and its values."""
    weights = optimizer.param_groups[0]["params"]
    tensors = [*weights, *(t for p in weights for _, t in sorted(optimizer.state[p].items()))]
    return [(type(x).__name__, x.detach().dequantize().tolist()) for x in map(local_shard, tensors)]


def has_packed_state(description):
    return any(name.startswith("OptimState") for name, _ in description)
