"""Gradient all-reduce, as in DDP: an algorithm of its own, and the first phase of post-local SGD."""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from zlib import crc32

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket, as_one_group, bucket_numel, buckets, shared_groups, wait_for
from lightning_slowmo.communication.checksums import launch_finite_check
from lightning_slowmo.communication.connections import SKIP_IDIOM
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.schedules import PostLocal

NO_STEP = -1
"""The digest that a worker sends from a barrier."""

_MEETING, _STEPPED = -2, -3
"""The digests that it sends before a collective of the user's, and after a step that another may have skipped."""


def gather_gradient_summary(workers: Workers, digest: int, norm: float = 0.0) -> Tensor:
    """Collective: return for each process a digest of which gradients it has, and their norm.

    Every gradient exchange starts with this all-gather, and so does a barrier, with ``digest=NO_STEP``. A worker that
    runs out of batches early is thereby detected before the workers launch mismatched collectives.

    Raises:
        SyncError: on all workers, if some take a step while others wait at a barrier.
    """
    rows = wait_for(workers.gather_numbers(torch.tensor([digest, norm], dtype=torch.float64)))
    places = [min(each, 0) for each, _ in rows.tolist()]
    if len(set(places)) > 1:
        furthest = next(place for place in (_STEPPED, 0, NO_STEP) if place in places)
        behind = ", ".join(str(rank) for rank, place in enumerate(places) if place != furthest)
        raise SyncError(
            f"Rank {behind} has taken fewer steps than the others, but this algorithm exchanges gradients at every "
            f"step, and step {workers._step + 1} is next on this rank. Give all workers the same number of batches, or "
            f"use local steps, such as 'slowmo'. {SKIP_IDIOM}"
        )
    return rows


def chosen_anywhere(
    workers: Workers, groups: Sequence[Sequence[Tensor]], is_chosen: Callable[[Tensor], bool], norm: float = 0.0
) -> tuple[list[list[Tensor]], Tensor]:
    """Collective: start a gradient exchange. Return the parameters that any worker chooses, and all their ``norm``."""
    chosen = [is_chosen(p) for group in groups for p in group]
    digests, norms = gather_gradient_summary(workers, crc32(bytes(chosen)), norm).T
    if len(set(digests.tolist())) > 1:
        chosen = wait_for(workers.gather_numbers(torch.tensor(chosen, dtype=torch.float64))).any(0).tolist()
    anywhere = iter(chosen)
    return [[p for p in group if next(anywhere)] for group in groups], norms


def dense_gradients(workers: Workers, optimizer: Optimizer) -> list[list[Tensor]]:
    """Collective: return the parameters with a gradient on any worker, by group, and give each a dense one here."""
    used, _ = chosen_anywhere(workers, shared_groups(optimizer), lambda p: p.grad is not None)
    for p in chain.from_iterable(used):
        if p.grad is None or p.grad.layout is not torch.strided:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
    return used


def _gradient_buckets(workers: Workers, optimizer: Optimizer) -> list[Bucket]:
    """Collective: return the gradients of :func:`dense_gradients`, in the same buckets on all workers."""
    groups = dense_gradients(workers, optimizer)
    return [
        bucket.of([p.grad for p in bucket.parameters if p.grad is not None])
        for bucket in buckets(as_one_group(groups), bucket_numel(groups))
    ]


def average_gradients(workers: Workers, optimizer: Optimizer) -> None:
    """Collective: all-reduce the gradients. A gradient that is missing on some workers counts as zero there."""
    for gradients in _gradient_buckets(workers, optimizer):
        wait_for(workers._average_bucket(gradients))


@dataclass(frozen=True)
class AllReduce(Algorithm):
    """All-reduce the gradients after every backward pass, as DDP does, but without overlapping the two."""

    elementwise = True

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return AveragedGradients(optimizer, workers)


class GradientExchange(Runtime):
    """Base class of the runtimes whose :meth:`after_backward` starts with :func:`gather_gradient_summary`."""

    communicates_every_step = parameters_identical = True

    def groups_of_step(self) -> tuple[list[list[Tensor]], Tensor]:
        """Collective: return the parameters whose gradients are exchanged now, by group, and a number per process.

        A parameter takes part if it has a gradient on any worker, or has had one and is not frozen. The number is 0
        for a process without gradients, infinity if one is not finite, and otherwise 1.
        """

        def takes_part(p: Tensor) -> bool:
            return p.grad is not None or (p.requires_grad and id(p) in self.stepped)

        gradients = [p.grad.to_dense() for p in self.own_parameters() if p.grad is not None]
        norm = float(bool(gradients)) if wait_for(launch_finite_check(gradients)) else math.inf
        return chosen_anywhere(self.workers, self.own_groups(), takes_part, norm)


class AveragedGradients(GradientExchange):
    """Keeps the parameters identical on all workers by averaging the gradients.

    To exchange them in another way, override :meth:`after_backward`, and start it with :meth:`gradient_buckets`.

    Args:
        optimizer: the inner optimizer.
        workers: the workers that train together.
        next_phase: the runtime that takes over after ``until`` steps, if any.
        until: the number of steps before ``next_phase`` takes over.
    """

    def __init__(
        self, optimizer: Optimizer, workers: Workers, next_phase: Runtime | None = None, until: int = 0
    ) -> None:
        super().__init__(optimizer, workers)
        self.next_phase, self.until = next_phase, until

    def active_phase(self) -> Runtime:
        """Return this runtime, or the next phase after ``until`` steps."""
        if self.next_phase is None or self.steps < self.until:
            return self
        self.next_phase.steps, self.next_phase.previous_phase = self.steps, self
        self.next_phase.stepped = dict(self.stepped)
        return self.next_phase

    def gradient_buckets(self) -> list[Bucket]:
        """Collective: return the gradients in buckets, each of which can ``read()`` and ``write(x)`` one vector.

        All workers get the same layout: a gradient that is missing on some counts as zero there.
        """
        return _gradient_buckets(self.workers, self.optimizer)

    def after_backward(self) -> None:
        """All-reduce the gradients."""
        average_gradients(self.workers, self.optimizer)

    def sync(self) -> None:
        """Start the next period; the parameters are already identical."""
        self.steps_since_sync = 0


def bind(
    algorithm: Algorithm,
    optimizer: Optimizer,
    workers: Workers,
    excluded: Collection[int] = (),
    module: Module | None = None,
) -> Runtime:
    """Create the runtime for one optimizer, preceded by gradient averaging if the schedule is ``PostLocal``.

    Args:
        algorithm: the configuration.
        optimizer: the inner optimizer.
        workers: the workers that train together.
        excluded: ``id()`` of the parameters that the runtime must not sync.
        module: the model.
    """
    runtime, schedule = algorithm.bind(optimizer, workers), getattr(algorithm, "sync_every", None)
    if isinstance(schedule, PostLocal):
        runtime = AveragedGradients(optimizer, workers, runtime, schedule.start)
    runtime.set_in_all_parts(excluded=excluded, module=module)
    return runtime.active_phase()
