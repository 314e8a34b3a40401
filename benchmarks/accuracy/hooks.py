"""DDP's communication hooks, reimplemented as algorithms so that they can be baselines on simulated workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo import Algorithm, Workers
from lightning_slowmo.algorithms.all_reduce import AveragedGradients
from lightning_slowmo.communication.buckets import trainable, wait_for


def mean_of(workers: Workers, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Collective: average tensors over the workers in one all-reduce."""
    mean = wait_for(workers.mean(torch.cat([t.flatten() for t in tensors])))
    return [piece.view_as(t) for piece, t in zip(mean.split([t.numel() for t in tensors]), tensors, strict=True)]


@dataclass(frozen=True)
class BFloat16(Algorithm):
    """All-reduce gradients in bfloat16, like ``bf16_compress_hook``."""

    def bind(self, optimizer: Optimizer, workers: Workers) -> AveragedGradients:
        """Create the runtime for one optimizer."""
        return Rounded(optimizer, workers)


class Rounded(AveragedGradients):
    """Runtime of :class:`BFloat16`."""

    def after_backward(self) -> None:
        """Average the rounded gradients."""
        gradients = [p.grad for group in trainable(self.optimizer) for p in group if p.grad is not None]
        torch._foreach_copy_(gradients, mean_of(self.workers, [g.bfloat16() for g in gradients]))


@dataclass(frozen=True)
class PowerSGD(Algorithm):
    """All-reduce low-rank approximations of the gradients, like ``powerSGD_hook``; https://arxiv.org/abs/1905.13727.

    Args:
        rank: rank of the approximation. A convolution's weight is a matrix with one row per output channel.
        start: number of initial steps with uncompressed gradients.
    """

    rank: int = 1
    start: int = 2

    def bind(self, optimizer: Optimizer, workers: Workers) -> AveragedGradients:
        """Create the runtime for one optimizer."""
        return LowRank(optimizer, workers, self)


class LowRank(AveragedGradients):
    """Runtime of :class:`PowerSGD`. Q is warm-started from the previous step; E is the error-feedback residual."""

    def __init__(self, optimizer: Optimizer, workers: Workers, config: PowerSGD) -> None:
        super().__init__(optimizer, workers)
        self.config = config

    def after_backward(self) -> None:
        """Replace the gradients by P Q^T."""
        if self.steps < self.config.start:
            super().after_backward()
            return
        trains = [p for group in trainable(self.optimizer) for p in group if p.grad is not None]
        low = [p for p in trains if p.dim() > 1 and 2 * self.config.rank * sum(p.flatten(1).shape) < p.numel()]
        whole = [p.grad for p in trains if p not in set(low)]  # compression would save too little
        M = [p.grad.flatten(1) + self.state[p].get("E", 0) for p in low]
        Q = [self.state[p].get("Q", self._draw(m)) for p, m in zip(low, M, strict=True)]
        P = [torch.linalg.qr(mean)[0] for mean in mean_of(self.workers, [m @ q for m, q in zip(M, Q, strict=True)])]
        means = mean_of(self.workers, [*(m.T @ p for m, p in zip(M, P, strict=True)), *whole])
        for x, m, p, q in zip(low, M, P, means, strict=False):
            self.state[x] = {"E": m - p @ q.T, "Q": q}
            x.grad.copy_((p @ q.T).view_as(x))
        if whole:
            torch._foreach_copy_(whole, means[len(low) :])

    def _draw(self, m: Tensor) -> Tensor:
        """Return the same random Q on all workers."""
        return torch.randn(m.shape[1], self.config.rank, generator=torch.Generator().manual_seed(m.shape[1]))
