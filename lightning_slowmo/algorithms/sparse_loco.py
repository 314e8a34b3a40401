"""SparseLoCo: outer steps along the mean of sparse, quantized differences."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_slowmo.algorithms.base import Algorithm, Running
from lightning_slowmo.algorithms.outer_loop import OuterLoop
from lightning_slowmo.algorithms.schedules import Schedule
from lightning_slowmo.algorithms.squarm import _check
from lightning_slowmo.checks import check_integer, check_rate
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.compressed_all_reduce import global_parameters
from lightning_slowmo.communication.cost_model import EXCHANGES
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import ChunkedTopK, Compressor, seeded_generator


@dataclass(frozen=True)
class DecayedMean:
    """The mean of which all workers get everybody's message: x - mean_i q_i, with an error e_i that decays.

    Args:
        compressor: Q(TopK_chunk(.)).
        beta: what is kept of the error from one mean to the next.
        seed: of the compressor's randomness.
    """

    compressor: Compressor
    beta: float
    seed: int = 0

    def __call__(self, runtime: Running, bucket: Bucket, x_i: Tensor) -> Callable[[], Tensor]:
        """Begin the mean of a bucket, given this worker's values in it."""
        x, e, workers = global_parameters(runtime, bucket).read(), runtime.vector(bucket, "error", x_i), runtime.workers
        generator = seeded_generator(self.seed, workers.rank, runtime.syncs)
        e.mul_(self.beta).add_(x).sub_(x_i)  # e_i = beta e_i + D_i
        message = self.compressor.compress(e, bucket.sizes, generator)
        arriving = workers.all_gather(message)
        e -= self.compressor.decompress(message, bucket.sizes, e.dtype)  # e_i = e_i - q_i

        def result() -> Tensor:
            for q in arriving():
                x.sub_(self.compressor.decompress(q, bucket.sizes, x.dtype), alpha=1 / workers.size)
            return x

        return result


@dataclass(frozen=True)
class SparseLoCo(Algorithm):
    """Local steps, then an outer step along the mean of sparse, quantized differences; optimizers' buffers stay local.

    Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025, https://arxiv.org/abs/2508.15706.
    With x the common point, D_i = x - x_i after the local steps of worker i, and Q of 2 bits on the largest of every
    chunk::

        e_i = beta e_i + D_i;    q_i = Q(TopK_chunk(e_i));    e_i = e_i - q_i;    x = x - eta mean_i q_i

    Args:
        sync_every: optimizer steps between outer steps, or a schedule, see :class:`~lightning_slowmo.LocalSGD`.
        outer_lr: eta.
        error_decay: beta, what is kept of the error from one outer step to the next, in [0, 1].
        compressor: Q(TopK_chunk(.)).
        seed: of the compressor's randomness, if it draws any.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        Trainer(strategy=SlowMoStrategy(SparseLoCo(sync_every=30)))
    """

    sync_every: int | Schedule = 30
    outer_lr: float = 1.0
    error_decay: float = 0.95
    compressor: Compressor = field(default_factory=ChunkedTopK)
    seed: int = 0

    def __post_init__(self) -> None:
        _check(self)
        check_rate("outer_lr", self.outer_lr)
        if not 0 <= self.error_decay <= 1:
            raise ValueError(f"error_decay must be a number in [0, 1], got {self.error_decay!r}.")
        check_integer("seed", self.seed, least=0)

    def messages(self, workers: int) -> tuple[float, float]:
        """One to every other worker."""
        return EXCHANGES["all-gather"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Running:
        """Make what runs on one optimizer."""
        average = DecayedMean(self.compressor, self.error_decay, self.seed)
        return OuterLoop(optimizer, workers, self.sync_every, partial(SGD, lr=self.outer_lr), average=average)
