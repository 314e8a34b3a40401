"""Full-size models without a GPU: parameters, messages and optimizer steps are real; forward and backward sleep."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

Shape = tuple[int, ...]


def gpt(vocabulary: int, length: int, layers: int, width: int) -> list[Shape]:
    """Return the shapes of a GPT's parameters: embeddings, blocks, and the last normalization."""
    block = [(width,), (width,), (3 * width, width), (3 * width,), (width, width), (width,), (width,), (width,)]
    block += [(4 * width, width), (4 * width,), (width, 4 * width), (width,)]
    return [(vocabulary, width), (length, width), *block * layers, (width,), (width,)]


MODELS = {"gpt2": gpt(50257, 1024, 12, 768), "gpt2_tenth": gpt(16000, 1024, 12, 240)}
"""GPT-2 has 124 million parameters. A tenth of the parameters at a tenth of the bandwidth has the same transfer time,
and needs less CPU time when all hosts share a few cores."""


class Pause(torch.autograd.Function):
    """Sleeps for a third of the time in the forward pass, and the rest in the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        time.sleep(seconds / 3)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        time.sleep(2 * ctx.seconds / 3)
        return gradients[0], None


class Paused(L.LightningModule):
    """A model with constant random gradients, trained with SGD.

    Args:
        shapes: shapes of the parameters.
        seconds: duration of the forward and backward pass together.
        lr: learning rate.
        rank: this worker's rank, which seeds its gradients.
    """

    def __init__(self, shapes: list[Shape], seconds: float, lr: float, rank: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.weights = nn.ParameterList(torch.randn(shape, generator=generator).mul_(0.02) for shape in shapes)
        self.seconds, self.lr = seconds, lr
        generator.manual_seed(1 + rank)
        self.gradients = [torch.randn(shape, generator=generator) for shape in shapes]

    def training_step(self, batch: Any, index: int) -> Tensor:
        """Wait as long as a GPU would compute."""
        return Pause.apply(torch.zeros((), requires_grad=True), self.seconds)  # type: ignore[no-untyped-call]

    def optimizer_zero_grad(self, *_: Any) -> None:
        """Set the constant gradients. torchft replaces them by pseudo-gradients at each sync."""
        for p, gradient in zip(self.weights, self.gradients, strict=True):
            p.grad = gradient

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD."""
        return torch.optim.SGD(self.parameters(), self.lr, foreach=True)


class Nothing(IterableDataset):
    """An infinite stream of dummy batches."""

    def __iter__(self) -> Iterator[int]:
        while True:
            yield 0
