"""DQ-SGD: QSGD whose bits follow the gradients' norm and the steps that remain.

Yan, Huang, Lan, Song, 2021, https://arxiv.org/abs/2107.14575, minimize the bits under a bound on the convergence error.
The rule below is this package's derivation, and has not been checked against the paper's equations.

If a step contracts the error by a, the noise of step t of T counts a^(T-1-t) times at the end. With s levels and
gradients of norm G, its variance is proportional to (G / s)^2. Under a budget for the sum of these terms, the sum of
log s is least when all terms are equal. With g_i the gradient of worker i, and Q_b QSGD with b bits::

    (1)  s = sqrt(mean_i |g_i|^2 a^(T-1-t)) / tolerance
    (2)  b = ceil(log2(s + 1)) + 1, from min_bits to max_bits
    (3)  g = mean_i Q_b(g_i)
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, override

import torch
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients, all_gather_mean
from lightning_slowmo.checks import check, check_fraction, check_integer, check_number, check_range
from lightning_slowmo.communication.buckets import Bucket, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import QSGD, seeded_generator
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.base import Algorithm, Runtime


@dataclass(frozen=True)
class DQSGD(Algorithm):
    """All-gather quantized gradients at every step, in the fewest bits that keep their noise within a budget.

    After Yan et al. 2021 (arXiv 2107.14575). The rule is this package's derivation, and may differ from the
    paper's. All workers take the same bits, which are logged as ``sync/bits``.

    Args:
        tolerance: the gradient norm per quantization level at the last step. Half of it takes about one more bit.
        contraction: the factor by which a step is assumed to shrink the squared error, in (0, 1]. Below 1, early steps
            take fewer bits: one less for every ``1.4 / (1 - contraction)`` steps that remain.
        total_steps: the optimizer steps of the run. None takes them from Lightning's or transformers' Trainer.
        min_bits: the fewest bits per element, 2 to 16.
        max_bits: the most bits per element. If it equals ``min_bits``, this is QSGD with fixed bits.
        bucket: the number of elements that share a scale, as for ``QSGD``.
        norm: the scale of a bucket, as for ``QSGD``.
        seed: seed of the rounding.

    Raises:
        ValueError: if an argument is out of its range.
    """

    tolerance: float = 0.25
    contraction: float = 0.999
    total_steps: int | None = None
    min_bits: int = 2
    max_bits: int = 8
    bucket: int = 512
    norm: Literal["l2", "max"] = "max"
    seed: int = 0

    def __post_init__(self) -> None:
        check_number("tolerance", self.tolerance)
        check("tolerance", self.tolerance, self.tolerance > 0, "above 0")
        check_fraction("contraction", self.contraction)
        if self.total_steps is not None:
            check_integer("total_steps", self.total_steps)
        check_range("min_bits", self.min_bits, 2, 16)
        check_range("max_bits", self.max_bits, self.min_bits, 16)
        self.quantizer(self.max_bits)  # which checks bucket and norm

    def quantizer(self, bits: int) -> QSGD:
        """Return the compressor of a step."""
        return QSGD(bits, bucket=self.bucket, norm=self.norm)

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the sequential messages and the payloads of an all-gather."""
        return EXCHANGES["all-gather"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return DynamicQuantization(self, optimizer, workers)


class DynamicQuantization(AveragedGradients):
    """Runtime of DQ-SGD. Its bits and its noise follow from the step and the gradients, so it has no state to save."""

    def __init__(self, config: DQSGD, optimizer: Optimizer, workers: Workers) -> None:
        super().__init__(optimizer, workers)
        self.config = config
        self.bits: int | None = None

    @override
    def after_backward(self) -> None:
        """Replace the gradients by the mean of the workers' quantized ones."""
        config, workers = self.config, self.workers
        if workers.size == 1:
            return
        gradients = self.gradient_buckets()
        levels = self._levels(gradients)  # (1)
        if not math.isfinite(levels):  # the exact mean is not finite on any worker, so all scalers skip the step
            super().after_backward()
            return
        self.bits = min(max(math.ceil(math.log2(levels + 1)) + 1, config.min_bits), config.max_bits)  # (2)
        quantizer, generator = config.quantizer(self.bits), seeded_generator(config.seed, workers.rank, self.steps)
        for bucket in gradients:  # (3)
            g = workers.weigh(bucket.read())
            bucket.write(all_gather_mean(workers, quantizer, g, bucket.sizes, generator))

    def _levels(self, gradients: Sequence[Bucket]) -> float:
        """Collective: return s. It is the same on all workers, even if they expect different numbers of steps."""
        norm = math.hypot(*(float(bucket.read().norm()) for bucket in gradients)) / self.loss_scale
        own = torch.tensor([norm * self.config.contraction ** (self._later_steps() / 2)], dtype=torch.float64)
        norms = wait_for(self.workers.gather_numbers(own))
        return math.sqrt(norms.square().mean()) / self.config.tolerance

    def _later_steps(self) -> float:
        """Return T - 1 - t, the number of steps after this one."""
        config = self.config
        left = self.steps_left if config.total_steps is None else config.total_steps - self.steps
        if math.isfinite(left):
            return max(left - 1, 0)
        if self.bits is None and config.contraction < 1 and config.min_bits < config.max_bits:
            rank_zero_warn(
                "DQSGD does not know when this run ends, so every step takes the bits of a last one: give total_steps."
            )
        return 0

    @override
    def metrics(self) -> dict[str, float]:
        """Return the bits of the latest step."""
        return {} if self.bits is None else {"sync/bits": self.bits}
