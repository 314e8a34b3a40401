"""DiLoCo: an outer loop with Nesterov momentum, or with any outer optimizer."""

from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch.optim import SGD, Optimizer

from lightning_slowmo.checks import check_rate
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, check_compressor
from lightning_slowmo.runtime.all_reduce.compressed import two_shot_mean
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.error_feedback import check_error_feedback
from lightning_slowmo.runtime.outer_loop import OuterLoop, OuterOptimizer
from lightning_slowmo.runtime.schedules import (
    Ramp,
    Schedule,
    check_momentum,
    check_sync_every,
    fragment_count,
    momentum_warmup,
    split_ramp,
)


@dataclass(frozen=True)
class DiLoCo(Algorithm):
    """Local steps with an outer optimizer; the inner optimizer's state stays local.

    Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023,
    https://arxiv.org/abs/2311.08105. Unlike SlowMo's, the outer momentum is not rescaled when the inner learning rate
    changes. Over Muon it is MuLoCo (https://arxiv.org/abs/2505.23725).

    Args:
        sync_every: optimizer steps between outer steps, the paper's H; or a schedule. The paper has 500, and its
            authors' later one (https://arxiv.org/abs/2503.09799) has 30.
        outer_lr: learning rate of the outer SGD with Nesterov momentum.
        outer_momentum: momentum of that SGD, in [0, 1), or a :class:`~lightning_slowmo.Ramp`, as in Pier. None is
            this package's warm-up, which reaches the paper's 0.9 after 100 syncs.
        outer_optimizer: another outer optimizer: a callable that takes parameters, for example
            ``functools.partial(torch.optim.Adam, lr=1e-3)``. ``outer_lr`` and ``outer_momentum`` then do not apply.
        compressor: compressor of the pseudo-gradients; None sends them uncompressed.
        overlap: number of steps that overlap with the all-reduce, as for :class:`LocalSGD`.
        fragments: number of parameter fragments that sync in turn, as in Streaming DiLoCo. None derives it from the
            schedule: with stages of 6 and 24 steps, one fragment syncs every 6 steps, first the whole model and later a
            quarter.
        error_feedback: whether the compression error is added to the next message. None adds it, except with an
            unbiased compressor that is too noisy for it, such as ``RandomK(0.25, rescale=True)``.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it if error feedback would diverge.
    """

    elementwise = True

    sync_every: int | Schedule = 30
    outer_lr: float = 0.7
    outer_momentum: float | Ramp | None = None
    outer_optimizer: OuterOptimizer | None = None
    compressor: Compressor | None = None
    overlap: int = 0
    fragments: int | None = 1
    error_feedback: bool | None = field(default=None, kw_only=True)  # after the arguments of subclasses

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every, self.overlap, fragment_count(self.sync_every, self.fragments))
        check_rate("outer_lr", self.outer_lr)
        check_momentum("outer_momentum", 0 if self.outer_momentum is None else self.outer_momentum)
        if self.outer_optimizer is not None and not callable(self.outer_optimizer):
            raise ValueError(
                "outer_optimizer must be a callable that creates an optimizer from parameters, such as "
                f"functools.partial(torch.optim.Adam, lr=1e-3), got {self.outer_optimizer!r}."
            )
        if self.compressor is not None:
            check_compressor(self.compressor)
        check_error_feedback(self.error_feedback)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        average = two_shot_mean(self.compressor, self.error_feedback, optimizer) if self.compressor else None
        return OuterLoop(optimizer, workers, average=average, **self.loop_arguments())

    def loop_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments of the :class:`OuterLoop` that runs this configuration, but for ``average``."""
        mu, ramp = split_ramp(
            momentum_warmup(0.9, self.sync_every) if self.outer_momentum is None else self.outer_momentum
        )
        sgd = partial(SGD, lr=self.outer_lr, momentum=mu, nesterov=bool(mu), foreach=True)
        return {
            "sync_every": self.sync_every,
            "outer": self.outer_optimizer or sgd,
            "overlap": self.overlap,
            "fragments": fragment_count(self.sync_every, self.fragments),
            "momentum": None if self.outer_optimizer else ramp,
            "shardable": self.outer_optimizer is None,
        }
