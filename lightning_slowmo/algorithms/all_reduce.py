"""Gradient averaging at every step: exact as in DDP, which is also post-local SGD's first phase, or compressed."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple, override
from zlib import crc32

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket, as_one_group, bucket_numel, buckets, shared_groups, wait_for
from lightning_slowmo.communication.checksums import launch_finite_check
from lightning_slowmo.communication.connections import SKIP_IDIOM
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.compression import Compressor, check_compressor
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.all_reduce.compressed import bucket_generator
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.error_feedback import check_error_feedback, require_convergence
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
    """All-reduce the gradients at every step, as DDP does, but without overlapping the backward pass.

    With a compressor C, this is QSGD, EF-signSGD or top-k SGD under any optimizer. With g_i the gradient of worker i,
    and e_i a residual that stays zero without error feedback::

        (1)  q_i = C(g_i + e_i)
        (2)  e_i = g_i + e_i - q_i
        (3)  g = mean_i q_i

    Args:
        compressor: compressor of the gradients, for research. Each worker sends its message to all others, in an
            all-gather. A single worker compresses too.
        error_feedback: whether a worker adds its compression error to its next gradient. None does so with a biased
            compressor only.

    Raises:
        ValueError: if an argument is invalid. :meth:`bind` raises it if error feedback would diverge.
    """

    elementwise = True

    compressor: Compressor | None = None
    error_feedback: bool | None = None

    def __post_init__(self) -> None:
        if self.compressor is not None:
            check_compressor(self.compressor)
        check_error_feedback(self.error_feedback)

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts of an all-reduce, or with a compressor those of an all-gather."""
        return EXCHANGES["all-gather" if self.compressor else "all-reduce"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        if self.compressor is None:
            return AveragedGradients(optimizer, workers)
        error_feedback = not self.compressor.unbiased if self.error_feedback is None else self.error_feedback
        if error_feedback:
            require_convergence(self.compressor, optimizer)
        return CompressedGradients(optimizer, workers, self.compressor, error_feedback)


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


def all_gather_mean(
    workers: Workers, compressor: Compressor, x: Tensor, segments: Sequence[int], generator: torch.Generator
) -> Tensor:
    """Collective: return the mean of the workers' compressed vectors, and leave in ``x`` what its message lacks."""
    total = torch.zeros_like(x)
    for rank, message in enumerate(wait_for(workers.all_gather(compressor.compress(x, segments, generator)))):  # (1)
        total.add_(q := compressor.decompress(message, segments, x.dtype))
        if rank == workers.rank:
            x.sub_(q)  # (2)
    return total.div_(workers.size)  # (3)


class Staged(NamedTuple):
    """A parameter's new residual, with the gradient that the exchange has written and that tensor's version."""

    residual: Tensor
    gradient: Tensor
    version: int


class CompressedGradients(AveragedGradients):
    """Runtime of ``AllReduce`` with a compressor; ``state[p]["error"]`` is e_i, without a gradient scaler's factor.

    New residuals are staged until the optimizer steps, because a loop may discard gradients that were exchanged.
    """

    offloadable_keys = ("error",)
    counters = (*AveragedGradients.counters, "exchanges")

    def __init__(self, optimizer: Optimizer, workers: Workers, compressor: Compressor, error_feedback: bool) -> None:
        super().__init__(optimizer, workers)
        self.compressor, self.error_feedback, self.exchanges = compressor, error_feedback, 0
        self._staged: dict[Tensor, Staged] = {}

    @override
    def after_backward(self) -> None:
        """Replace the gradients by the mean of the workers' compressed ones."""
        workers, buckets = self.workers, self.gradient_buckets()
        gradients, earlier, self._staged = [g for bucket in buckets for g in bucket.tensors], self._staged, {}
        is_finite = torch.tensor([wait_for(launch_finite_check(gradients))], dtype=torch.float64)
        if not wait_for(workers.gather_numbers(is_finite)).all():
            super().after_backward()  # the exact mean is not finite on any worker, so all scalers skip the step
            return
        residuals: dict[Tensor, Tensor] = {}
        for bucket in buckets:
            x = workers.weigh(bucket.read().div_(self.loss_scale))
            if self.error_feedback:
                bucket.of([self._residual(p, earlier) for p in bucket.parameters]).add_to(x)
                residuals.update(zip(bucket.parameters, bucket.pieces(x), strict=True))
            generator = bucket_generator(0, self, bucket, self.exchanges)
            bucket.write(all_gather_mean(workers, self.compressor, x, bucket.sizes, generator).mul_(self.loss_scale))
        self.exchanges += 1
        if self.error_feedback and wait_for(launch_finite_check(gradients)):  # a message may have overflowed
            self._staged = {p: Staged(e, p.grad, p.grad._version) for p, e in residuals.items() if p.grad is not None}

    def _residual(self, p: Tensor, earlier: Mapping[Tensor, Staged]) -> Tensor:
        """Return e_i: the staged one if a backward pass has added to its gradient, and nothing has zeroed that."""
        if (staged := earlier.get(p)) and p.grad is staged.gradient:
            if self.workers.processes > self.workers.size:  # DDP and FSDP2 hide whether it was zeroed
                raise RuntimeError(
                    "With several processes per worker, error feedback needs one backward pass per step. Sum the "
                    "losses, or set unwanted gradients to None."
                )
            if staged.gradient._version <= staged.version + 1:
                return staged.residual
        return self.slow_state(p, "error", torch.zeros_like)

    @override
    def after_step(self) -> None:
        """Count an optimizer step, and keep its residuals."""
        super().after_step()
        for p, staged in self._staged.items():
            self.slow_state(p, "error", torch.zeros_like).copy_(staged.residual)
        self._staged = {}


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
