"""SparseLoCo: outer steps along the average of sparse, quantized pseudo-gradients."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_slowmo.checks import check, check_choice, check_integer, check_rate
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import ChunkedTopK, Compressor, check_compressor
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.all_reduce.base import BucketMean
from lightning_slowmo.runtime.all_reduce.compressed import bucket_generator
from lightning_slowmo.runtime.all_reduce.residuals import first_residual, global_parameters
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.error_feedback import warn_of_divergence
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every


@dataclass(frozen=True)
class DecayedMean(BucketMean):
    """Averages by all-gathering the compressed messages q_i, with a decaying error-feedback residual e_i.

    Args:
        compressor: the compressor Q(TopK_chunk(.)).
        beta: decay factor of the residual per sync.
        seed: seed of the compressor's randomness.
        by_senders: whether an element's mean is over the workers that have sent it, instead of over all.
    """

    compressor: Compressor
    beta: float
    seed: int = 0
    by_senders: bool = False

    def __call__(self, runtime: Runtime, bucket: Bucket, x_i: Tensor) -> Callable[[], Tensor]:
        """Launch the all-gather for a bucket; return a function that waits for x - mean_i q_i."""
        residual, workers = first_residual(runtime, bucket), runtime.workers
        x, e = global_parameters(runtime, bucket).read().to(x_i.device), residual.read().to(x_i.device)
        generator = bucket_generator(self.seed, runtime, bucket)
        x_i = x_i if workers.share == 1 else x.lerp(x_i, workers.share)  # scales D_i by this worker's weight
        e.mul_(self.beta).add_(x).sub_(x_i)  # e_i = beta e_i + D_i
        message = self.compressor.compress(e, bucket.sizes, generator)
        incoming = workers.all_gather(message)
        residual.write(e.sub_(self.compressor.decompress(message, bucket.sizes, e.dtype)))  # e_i = e_i - q_i

        def mean_over_workers() -> Tensor:
            for q in incoming():
                x.sub_(self.compressor.decompress(q, bucket.sizes, x.dtype), alpha=1 / workers.size)
            return x

        def mean_over_senders() -> Tensor:
            total, senders = torch.zeros_like(x), torch.zeros_like(x)
            for each in incoming():
                total += (q := self.compressor.decompress(each, bucket.sizes, x.dtype))
                senders += q != 0
            return x.addcdiv_(total, senders.clamp_(min=1), value=-1)

        return mean_over_senders if self.by_senders else mean_over_workers


@dataclass(frozen=True)
class SparseLoCo(Algorithm):
    """Local steps, then an outer step along the average of sparse, quantized pseudo-gradients.

    Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025, https://arxiv.org/abs/2508.15706.
    With x the global parameters, D_i = x - x_i after the local steps of worker i, and Q a 2-bit quantizer of each
    chunk's largest elements::

        e_i = beta e_i + D_i;    q_i = Q(TopK_chunk(e_i));    e_i = e_i - q_i;    x = x - eta sum_i q_i / m

    Args:
        sync_every: optimizer steps between outer steps, or a schedule, see :class:`~lightning_slowmo.LocalSGD`.
        outer_lr: outer learning rate eta.
        error_decay: decay factor beta of the error-feedback residual per sync, in [0, 1].
        compressor: the compressor Q(TopK_chunk(.)).
        seed: seed of the compressor's randomness.
        divide_by: m, which is the number of each element's ``"senders"``, as in the authors' code, or of all
            ``"workers"``, as in the paper. With 8 workers, the first step is about 5 times as long.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        Trainer(strategy=SlowMoStrategy(SparseLoCo(sync_every=30)))
    """

    _works_on_shards = True

    sync_every: int | Schedule = 30
    outer_lr: float = 1.0
    error_decay: float = 0.95
    compressor: Compressor = field(default_factory=ChunkedTopK)
    seed: int = 0
    divide_by: Literal["workers", "senders"] = "senders"

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every)
        check_compressor(self.compressor)
        check_rate("outer_lr", self.outer_lr)
        check("error_decay", self.error_decay, 0 <= self.error_decay <= 1, "a number in [0, 1]")
        check_integer("seed", self.seed, least=0)
        check_choice("divide_by", self.divide_by, ("workers", "senders"))

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts of an all-gather."""
        return EXCHANGES["all-gather"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        warn_of_divergence(self.compressor, optimizer, self.error_decay)
        average = DecayedMean(self.compressor, self.error_decay, self.seed, self.divide_by == "senders")
        return OuterLoop(optimizer, workers, self.sync_every, partial(SGD, lr=self.outer_lr), average=average)
