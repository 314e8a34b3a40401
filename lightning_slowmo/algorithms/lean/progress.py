"""Lengthens a block's outer step while the descent is steady, until it makes the progress that DDP would.

Below DDP's best learning rate, local steps do not converge along any direction within a period. Two things then cost
progress: a worker's steps are shorter than DDP's, and orthogonalizing shortens the leading directions. With m and m' a
block's mean pseudo-gradients of this sync and of the previous one, and d its outer step::

    gain = G <m, m'> / <d, m'>                      G m estimates DDP's update, and m' the gradient
    d *= b + steadiness(cos(m, m')) (gain - b)      with the gain limited to [b, MAX_GAIN]

An oscillation also looks steady, from rest and between its turning points, and a gain would feed it. So the rule pauses
at the start, and after a negative cosine. It also pauses during a warm-up, where it costs accuracy with many workers.

The base gain b is 1, except where many workers take shortened steps of SGD: see :meth:`ProgressRule.base_gains`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import segment_dots, segment_norms

BETA = 0.9
"""The inner momentum that the estimates assume, unless the optimizer has more."""

PAUSE = 50
"""The number of a block's syncs without a gain after a negative cosine."""

STEADY = 0.7
"""The whole gain applies once the cosine has come this far from that of pure noise to 1."""

MAX_GAIN = 8.0
"""The limit of the gain, whose denominator can be close to 0."""


def inner_momentum(optimizer: Optimizer) -> float:
    """Return the largest momentum or first beta of an optimizer, and at least :data:`BETA`."""
    values = (group.get("momentum") or (group.get("betas") or [None])[0] for group in optimizer.param_groups)
    return max([BETA, *(value for value in values if isinstance(value, float) and value < 1)])


def noise_cosine(period: int, beta: float = BETA) -> float:
    """Return the cosine between successive pseudo-gradients that momentum makes of independent gradients.

    Example:
        >>> [round(noise_cosine(period), 2) for period in (2, 6, 24)]
        [0.86, 0.67, 0.26]
    """
    forgotten = 1 - beta**period
    return beta * forgotten**2 / (period * (1 - beta**2) - 2 * beta * forgotten)


@dataclass(frozen=True)
class ProgressRule:
    """The rule at one sync.

    Attributes:
        period: the steps between two syncs of a block.
        beta: the inner momentum.
        shares: each worker's weight, with a mean of 1.
        lr_scale: the factor on the learning rate of an optimizer like SGD; None for one that normalizes, like Adam.
        rising: whether the learning rate has risen within the last period.
        max_base_gain: the base gain of a block in which the workers disagree.
    """

    period: int
    beta: float
    shares: Sequence[float]
    lr_scale: float | None
    rising: bool
    max_base_gain: float = 1.0

    @property
    def first_pause(self) -> int:
        """The number of syncs without a gain at the start: until the momentum has built up, and at least two."""
        return max(2, ceil(round(1 / (1 - self.beta)) / self.period))

    def gains(
        self, step: Tensor, mean: Tensor, previous: Tensor, pause: Tensor, norms: Tensor, lengths: Sequence[int]
    ) -> Tensor:
        """Return the factor on each block's outer step.

        Args:
            step: the blocks' outer steps d, as one vector.
            mean: their mean pseudo-gradients m.
            previous: those of the previous sync, or zeros.
            pause: the syncs for which each block still pauses; updated in place.
            norms: the norms of the workers' weighted pseudo-gradients, as [workers, blocks].
            lengths: the number of elements of each block.
        """
        mean_norms = segment_norms(mean, lengths)
        agreement = segment_dots(mean, previous, lengths)
        cosine = agreement / mean_norms / segment_norms(previous, lengths)
        floor = noise_cosine(self.period, self.beta)
        steadiness = ((cosine - floor) / (STEADY * (1 - floor))).clamp_(0, 1) * (pause == 0)
        pause.sub_(1).clamp_(min=0).masked_fill_(cosine < 0, PAUSE)
        relative_norms = norms / mean_norms
        base = self.base_gains(relative_norms)
        if self.rising:
            return base
        gain = self.ddp_ratio(relative_norms) * agreement / segment_dots(step, previous, lengths)
        excess = (gain.clamp_(max=MAX_GAIN) - base).clamp_(min=0)
        return (steadiness * excess).nan_to_num_(0.0) + base  # NaN if m or m' is 0

    def base_gains(self, norms: Tensor) -> Tensor:
        """Return each block's base gain b, given the workers' norms over the mean's.

        A constant b would resonate with the inner momentum, and diverge even on a quadratic. So b is at most that
        ratio, which is √n for noise, but 1 for an oscillation that all workers share.
        """
        return norms.mean(0).nan_to_num_(1.0).clamp_(1, self.max_base_gain)

    def ddp_ratio(self, norms: Tensor) -> Tensor | float:
        """Return G, the length of DDP's update over that of the workers' mean, given their norms over the mean's.

        Adam divides by the root of signal + noise, and DDP has 1/n of a worker's noise. So G is 1 if the workers agree,
        and √n if they do not. A single gradient has more noise than a pseudo-gradient, which averages several.
        """
        if self.lr_scale is not None:
            return 1 / self.lr_scale
        n = len(self.shares) ** 2 / sum(share**2 for share in self.shares)  # the effective number of workers
        if n <= 1:
            return 1.0
        squares = norms.square()
        for row, share in zip(squares, self.shares, strict=True):
            if share not in (0, 1):
                row.div_(share)
        noise = (squares.mean(0) - 1).clamp_(min=0) * (n / (n - 1))
        signal = (1 - noise / n).clamp_(min=0)
        noise *= max(self.period, (1 + self.beta) / (1 - self.beta))
        return torch.sqrt((signal + noise) / (signal + noise / n))
