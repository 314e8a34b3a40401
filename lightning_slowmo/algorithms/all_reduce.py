"""Averaged gradients, as with DDP: an algorithm of its own, and the first phase of others."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch.optim import Optimizer

from lightning_slowmo.algorithms.base import Algorithm, Running
from lightning_slowmo.algorithms.schedules import PostLocal
from lightning_slowmo.communication.buckets import Bucket, buckets, trainable
from lightning_slowmo.communication.workers import Workers


def average_gradients(workers: Workers, optimizer: Optimizer) -> None:
    """Average the gradients. Where only some workers have one, the others count with zeros."""
    groups = trainable(optimizer, shared=True)
    has = torch.tensor([float(p.grad is not None) for group in groups for p in group], dtype=torch.float64)
    anywhere = iter(workers.gather_numbers(has)().any(0).tolist())
    for bucket in buckets([[p for p in group if next(anywhere)] for group in groups]):
        for p in bucket.parameters:
            if p.grad is None or p.grad.layout is not torch.strided:
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
        gradients = Bucket(bucket.parameters, bucket.group, [p.grad for p in bucket.parameters if p.grad is not None])
        gradients.write(workers.mean(gradients.read())())


@dataclass(frozen=True)
class AllReduce(Algorithm):
    """Average the gradients after every backward pass, as DDP does, but without hiding the transfer behind it."""

    elementwise = True

    def bind(self, optimizer: Optimizer, workers: Workers) -> Running:
        """Make what runs on one optimizer."""
        return AveragedGradients(optimizer, workers)


class AveragedGradients(Running):
    """Equal gradients keep the workers' parameters equal.

    Args:
        optimizer: the user's own.
        workers: who takes part.
        later: what takes over after ``until`` steps, if anything does.
        until: how many steps.
    """

    coupled = equal = True

    def __init__(self, optimizer: Optimizer, workers: Workers, later: Running | None = None, until: int = 0) -> None:
        super().__init__(optimizer, workers)
        self.later, self.until = later, until

    def active_phase(self) -> Running:
        """This, and after ``until`` steps what takes over."""
        if self.later is None or self.steps < self.until:
            return self
        self.later.steps, self.later.earlier = self.steps, self
        self.later.optimizer, self.later.synced = self.optimizer, self.synced
        return self.later

    def after_backward(self) -> None:
        """Average the gradients."""
        average_gradients(self.workers, self.optimizer)

    def sync(self) -> None:
        """Do nothing: the parameters are equal."""
        self.pending = 0


def bind(algorithm: Algorithm, optimizer: Optimizer, workers: Workers) -> Running:
    """Make what runs on one optimizer; with :class:`~lightning_slowmo.PostLocal`, gradients are averaged at first."""
    runtime, schedule = algorithm.bind(optimizer, workers), getattr(algorithm, "sync_every", None)
    if not isinstance(schedule, PostLocal):
        return runtime
    return AveragedGradients(optimizer, workers, runtime, schedule.start).active_phase()
