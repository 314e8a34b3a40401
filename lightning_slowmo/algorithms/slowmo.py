"""SlowMo: an outer loop whose optimizer is slow momentum, in units of the learning rate.

Algorithm 1 of the paper, on worker i of m. It starts from equal parameters x[0,0], and from u[0] = 0::

    1  for each period t, with the learning rate gamma:
    2      reset, keep or average the inner optimizer's buffers         treat_inner_state
    3      for each of tau steps k:
    4          x_i[t,k+1] = x_i[t,k] - gamma d_i[t,k]                   the inner optimizer, and the base algorithm
    5      end
    6      x[t,tau] = sum_i x_i[t,tau] / m                              OuterLoop._average
    7      u[t+1] = beta u[t] + (x[t,0] - x[t,tau]) / gamma             SlowMomentum.step
    8      x[t+1,0] = x[t,0] - alpha gamma u[t+1]                       SlowMomentum.step
    9  end
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from lightning_slowmo.algorithms.bmuf import BMUF
from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.local_sgd import LocalSGD
from lightning_slowmo.checks import check_rate
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor
from lightning_slowmo.runtime.all_reduce.compressed import two_shot_mean
from lightning_slowmo.runtime.base import Algorithm, Runtime, learning_rates
from lightning_slowmo.runtime.error_feedback import check_error_feedback
from lightning_slowmo.runtime.inner_state import InnerBuffers, check_buffers
from lightning_slowmo.runtime.muon_warning import WarnsOfMuon
from lightning_slowmo.runtime.optimizer_probes import proportional
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.schedules import (
    Ramp,
    Schedule,
    check_momentum,
    check_sync_every,
    momentum_warmup,
    split_ramp,
)
from lightning_slowmo.runtime.settings import DERIVED

SMALLEST_RATE = torch.finfo(torch.float32).tiny ** 0.5
"""A smaller inner learning rate counts as 0. The slow momentum is divided by the rate, and must fit into float32."""


class SlowMomentum(Optimizer):
    """Lines 7 and 8 of SlowMo's Algorithm 1; the gradient is x[t,0] - x[t,tau].

    Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum", ICLR 2020,
    https://arxiv.org/abs/1910.00643.

    Args:
        params: the global parameters x[t,0].
        lr: slow learning rate alpha.
        momentum: slow momentum factor beta.
    """

    def __init__(self, params: Iterable[Any], lr: float = 1.0, momentum: float = 0.5) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "inner_lr": 1.0})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Make an outer step; each group's ``inner_lr`` is gamma, the mean inner learning rate of the period."""
        for group in self.param_groups:
            alpha, beta, gamma = group["lr"], group["momentum"], group["inner_lr"]
            x = [p for p in group["params"] if p.grad is not None]
            if not x:
                continue
            if abs(gamma) < SMALLEST_RATE:
                gamma = 0.0
            difference = [p.grad for p in x]
            for p in x:
                if "momentum" not in self.state[p]:
                    self.state[p]["momentum"] = torch.zeros_like(p)
            u = [self.state[p]["momentum"] for p in x]
            before = self.state[x[0]].get("inner_lr", gamma)
            self.state[x[0]]["inner_lr"] = gamma or before
            # Where a schedule restarts, u has been divided by almost 0, and would throw x far away.
            torch._foreach_mul_(u, beta if gamma <= 100 * before else 0.0)
            if gamma == 0:  # no local step moved anything: apply the pseudo-gradient as it is, and keep u's units
                torch._foreach_add_(x, difference, alpha=-alpha)
                continue
            torch._foreach_add_(u, difference, alpha=1 / gamma)  # u[t+1] = beta u[t] + (x[t,0] - x[t,tau]) / gamma
            torch._foreach_add_(x, u, alpha=-alpha * gamma)  # x[t+1,0] = x[t,0] - alpha gamma u[t+1]


class SlowMoLoop(WarnsOfMuon):
    """An outer loop that uses the mean learning rate of a period for gamma, which the paper holds constant in it.

    The pseudo-gradient grows with the sum of the rates. Divided by the last rate alone, it would be far too large
    whenever a schedule dips at a sync.

    Attributes:
        rate_means: for each of the latest syncs, one per fragment, each parameter group's mean rate before it.
        rate_count: the number of steps in the last of these means.
    """

    counters = (*OuterLoop.counters, "rate_means", "rate_count")
    _inner_settings = (*OuterLoop._inner_settings, "outer", "momentum")
    _over_muon = "so slowmo's local steps can end several percent above DDP's loss: use the quantized strategy."
    rate_means: Sequence[Sequence[float]] = ()
    rate_count = 0

    def after_step(self) -> None:
        """Count an optimizer step, and add its learning rates to the running means."""
        super().after_step()
        rates, means = learning_rates(self.optimizer), list(self.rate_means)
        if self.steps_since_sync == 1 or not means:
            means, self.rate_count = [*means, rates][-self.fragments :], 0
        self.rate_count += 1
        self.rate_means = [*means[:-1], _running_mean(means[-1], rates, self.rate_count)]

    def local_rates(self) -> list[float]:
        """Return the mean learning rates since the current fragment was last averaged."""
        rates = learning_rates(self.optimizer)
        for count, means in enumerate(self.rate_means, 1):
            rates = _running_mean(rates, [*means, *rates[len(means) :]][: len(rates)], count)
        return rates


def _running_mean(means: Sequence[float], values: Sequence[float], count: int) -> list[float]:
    """Return the means after the ``count``-th values. A constant stays exact, and further values start new means."""
    updated = [mean + (value - mean) / count for mean, value in zip(means, values, strict=False) if count > 1]
    return [*updated, *values[len(updated) :]]


@dataclass(frozen=True)
class SlowMo(Algorithm):
    """Slow momentum over local steps, or over another algorithm.

    Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum", ICLR 2020,
    https://arxiv.org/abs/1910.00643.

    Args:
        base: the algorithm that runs between slow updates; by default ``LocalSGD(sync_every)``, local steps alone.
        sync_every: optimizer steps between slow updates, the paper's tau; or a schedule.
        slow_momentum: the paper's beta, in [0, 1), or a :class:`~lightning_slowmo.Ramp`. The paper tuned 0.4 to 0.8.
            None is 0.5, which over other optimizers than SGD is reached after 100 syncs.
        slow_lr: the paper's alpha. The paper always found 1 best.
        inner_buffers: treatment of the inner optimizer's state at a slow update: ``"reset"`` to zero, ``"maintain"``,
            ``"average"``, or ``"auto"``: reset the momentum of SGD and of Muon, and keep everything else.
        average: whether to run the exact average of line 6; without it, only the base algorithm mixes the workers.
        compressor: compressor of the pseudo-gradients in line 6; needs ``LocalSGD`` as base. None sends them
            uncompressed.
        overlap: number of steps that overlap with the all-reduce, as for :class:`LocalSGD`.
        fragments: number of parameter fragments that are averaged and updated in turn, as for :class:`LocalSGD`.
        error_feedback: whether the compression error is added to the next message, as for :class:`DiLoCo`.

    Raises:
        ValueError: if an argument is out of its range, or the arguments are incompatible.

    Example::

        Trainer(strategy=SlowMoStrategy(SlowMo(sync_every=12, slow_momentum=0.7)))
    """

    elementwise = True

    base: Algorithm | None = None
    sync_every: int | Schedule = 12
    slow_momentum: float | Ramp | None = None
    slow_lr: float = 1.0
    inner_buffers: InnerBuffers = "auto"
    average: bool = True
    compressor: Compressor | None = None
    overlap: int = 0
    fragments: int = 1
    error_feedback: bool | None = None

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every, self.overlap, self.fragments)
        check_momentum("slow_momentum", 0 if self.slow_momentum is None else self.slow_momentum)
        check_rate("slow_lr", self.slow_lr)
        check_buffers(self.inner_buffers)
        check_error_feedback(self.error_feedback)
        if self.base is None or hasattr(self.base, DERIVED):
            object.__setattr__(self, "base", LocalSGD(self.sync_every))
            object.__setattr__(self.base, DERIVED, True)
        if isinstance(self.base, int):
            raise ValueError(
                f"base must be an algorithm, got {self.base}. For the steps between syncs, write sync_every=."
            )
        if not isinstance(self.base, Algorithm) or isinstance(self.base, (SlowMo, BMUF, DiLoCo)):
            raise ValueError(
                "base must be the configuration of an algorithm without outer steps, such as Gossip(), AllReduce() or "
                f"LocalSGD(), got {self.base!r}."
            )
        local = isinstance(self.base, LocalSGD)
        if self.compressor is not None and not (local and self.average and isinstance(self.compressor, Compressor)):
            raise ValueError(
                "compressor must be a compressor such as QSGD(bits=4), and needs LocalSGD as base and "
                f"average=True, got {self.compressor!r}."
            )
        plain = self.base == LocalSGD(self.sync_every) and self.average and self.compressor is None
        base_overlaps = isinstance(self.base, LocalSGD) and self.base != LocalSGD(self.base.sync_every)
        if base_overlaps or ((self.overlap or self.fragments > 1) and not plain):
            raise ValueError(
                "overlap and fragments are arguments of SlowMo, not of its base, and "
                "need plain local steps and an exact average."
            )
        if isinstance(getattr(self.base, "sync_every", None), Schedule) and self.base != LocalSGD(self.sync_every):
            raise ValueError(f"base must have a number of steps as sync_every, got {self.base!r}.")

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts of the base algorithm, which dominates the traffic."""
        return self.base.messages(workers) if self.base else super().messages(workers)

    @property
    def overlap_steps(self) -> float:
        """The overlap of this configuration or of its base."""
        return self.overlap or (self.base.overlap_steps if self.base else 0)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        momentum = self.slow_momentum
        if momentum is None:
            momentum = 0.5 if proportional(optimizer) else momentum_warmup(0.5, self.sync_every)
        beta, ramp = split_ramp(momentum)
        average = two_shot_mean(self.compressor, self.error_feedback, optimizer) if self.compressor else None
        if not isinstance(self.base, LocalSGD):
            base = self.base.bind(optimizer, workers) if self.base else None
        elif self.base.sync_every == self.sync_every and self.average:
            base = None
        else:
            base = OuterLoop(optimizer, workers, self.base.sync_every, average=average)
        return SlowMoLoop(
            optimizer,
            workers,
            self.sync_every,
            partial(SlowMomentum, lr=self.slow_lr, momentum=beta),
            average=average,
            base=base,
            inner_buffers=self.inner_buffers,
            overlap=self.overlap,
            fragments=self.fragments,
            momentum=ramp,
            skip_average=not self.average,
            shardable=True,
        )
