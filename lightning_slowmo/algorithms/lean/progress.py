"""Lengthens a block's outer step while the descent is steady, until it makes the progress that DDP would.

Below DDP's best learning rate, local steps do not converge along any direction within a period. Two things then cost
progress: a worker's steps are shorter than DDP's, and orthogonalizing shortens the leading directions. With m and m' a
block's mean pseudo-gradients of this sync and of the previous one, and d its outer step::

    gain = G <m, m'> / <d, m'>                      G m estimates DDP's update, and m' the gradient
    d *= b + steadiness(cos(m, m')) (gain - b)      with the gain limited to [b, MAX_GAIN]

An oscillation also looks steady, from rest and between its turning points, and a gain would feed it. So the rule pauses
at the start, and after a negative cosine. It also pauses during a warm-up, where it costs accuracy with many workers.

G is DDP's step over the workers' mean. For SGD it is the inverse of ``sgd_lr_scale``. For Adam it lies between 1 and
the root of n, and is estimated from the workers' disagreement. The gain fades in as the cosine exceeds that of pure
noise, from 0.59 to 0.88 at a period of 6 with three bits. The pause after a negative cosine lasts for 50 periods.

Under Adam, a thin matrix takes the whole gain from its second sync on, whenever its cosine exceeds that of noise. An
adapter would otherwise make only the progress of one worker in a short job. Other matrices ended worse with that rule.

The base gain b is 1, except where many workers take shortened steps of SGD: see :meth:`ProgressRule.base_gains`. It is
at most the workers' mean norm over the norm of their mean. An oscillation that all workers share is therefore not
amplified, whereas a constant ``outer_lr`` of that size can diverge on a linear regression.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from math import ceil

import numpy as np
import torch
from numpy import ndarray
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import fetched
from lightning_slowmo.compression import Compressor, seeded_generator
from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges, State
from lightning_slowmo.runtime.error_feedback import trial_copy
from lightning_slowmo.runtime.offload import write_back

PROGRESS_KEYS = PREVIOUS_MEAN, PAUSE_LEFT = "previous mean", "pause"
"""State keys of the rule's m' and pause for the blocks that a worker owns, by their first element."""

BETA = 0.9
"""The inner momentum that the estimates assume, unless the optimizer has more."""

PAUSE = 50
"""The number of a block's syncs without a gain after a negative cosine."""

STEADY = 0.7
"""The whole gain applies once the cosine has come this far from that of pure noise to 1."""

THIN_SIDE, THIN_ASPECT = 64, 8
"""A thin matrix has a side of at most this length, and the other is at least this many times as long."""

NOISE_SYNCS, NOISE_ELEMENTS = 32, 2**13
"""The size of the sample from which the cosine of pure noise is known to about 0.002."""

MAX_GAIN = 8.0
"""The limit of the gain, whose denominator can be close to 0."""


def inner_momentum(optimizer: Optimizer) -> float:
    """Return the largest momentum or first beta of an optimizer, and at least :data:`BETA`."""
    values = (group.get("momentum") or (group.get("betas") or [None])[0] for group in optimizer.param_groups)
    return max([BETA, *(value for value in values if isinstance(value, float) and value < 1)])


def is_thin(p: Tensor) -> bool:
    """Return whether a parameter is a thin matrix, as the two factors of a LoRA adapter are."""
    return p.dim() == 2 and 1 < min(p.shape) <= min(THIN_SIDE, max(p.shape) / THIN_ASPECT)


@cache
def noise_cosine(period: int, beta: float, compressor: Compressor) -> float:
    """Return the cosine between successive messages that momentum and error feedback make of independent gradients.

    This runs the compressor on such noise, since a residual that it clips is far from normally distributed.

    Example:
        >>> from lightning_slowmo import Identity, Uniform
        >>> [round(noise_cosine(6, 0.9, compressor), 2) for compressor in (Identity(), Uniform(3))]
        [0.67, 0.59]
    """
    decays, random, generator = beta ** np.arange(period + 1), np.random.default_rng(0), seeded_generator(0)
    # A period's gradients add to its pseudo-gradient and to the momentum. Two draws with that covariance stand for all.
    mixing = np.linalg.qr(np.stack([decays[:-1].cumsum(), decays[:-1]], 1), "r").T
    momentum, residual = random.normal(size=NOISE_ELEMENTS) / np.sqrt(1 - beta**2), np.zeros(NOISE_ELEMENTS)
    messages = np.empty((NOISE_SYNCS, NOISE_ELEMENTS))
    compressor = trial_copy(compressor)
    for message in messages:
        to_step, to_momentum = mixing @ random.normal(size=(mixing.shape[1], NOISE_ELEMENTS))
        residual += decays[1:].sum() * momentum + to_step
        momentum = decays[-1] * momentum + to_momentum
        payload = compressor.compress(torch.from_numpy(residual.copy()), generator=generator)
        message[:] = compressor.decompress(payload, [NOISE_ELEMENTS], torch.float64).numpy()
        residual -= message
    settled = messages[NOISE_SYNCS // 4 :]
    return float((settled[1:] * settled[:-1]).mean() / (settled**2).mean())


@dataclass(frozen=True)
class ProgressRule:
    """The rule at one sync.

    Attributes:
        period: the steps between two syncs of a block.
        beta: the inner momentum.
        compressor: the compressor of the pseudo-gradients.
        shares: each worker's weight, with a mean of 1.
        lr_scale: the factor on the learning rate of an optimizer like SGD; None for one that normalizes, like Adam.
        rising: whether the learning rate has risen within the last period.
        max_base_gain: the base gain of a block in which the workers disagree.
    """

    period: int
    beta: float
    compressor: Compressor
    shares: Sequence[float]
    lr_scale: float | None
    rising: bool
    max_base_gain: float = 1.0

    @property
    def first_pause(self) -> int:
        """The number of syncs without a gain at the start: until the momentum has built up, and at least two."""
        return max(2, ceil(round(1 / (1 - self.beta)) / self.period))

    def gains(self, statistics: ndarray, pause: ndarray, thin: ndarray) -> ndarray:
        """Return the factor on each block's outer step.

        Args:
            statistics: a column for each block, with |m|, |m'|, <m, m'>, <d, m'>, and the norm of each worker's
                weighted pseudo-gradient. At first, m' is 0.
            pause: the syncs for which each block still pauses; updated in place.
            thin: whether each block is of a thin matrix.
        """
        mean_norm, previous_norm, agreement, step_agreement = statistics[:4]
        cosine = agreement / mean_norm / previous_norm
        floor = noise_cosine(self.period, self.beta, self.compressor)
        steadiness = ((cosine - floor) / (STEADY * (1 - floor))).clip(0, 1) * (pause == 0)
        if self.lr_scale is None:
            steadiness = np.where(thin, (cosine > floor) & (pause <= self.first_pause), steadiness)
        pause[:] = np.where(cosine < 0, PAUSE, np.maximum(pause - 1, 0))
        relative_norms = statistics[4:] / mean_norm
        base = self.base_gains(relative_norms)
        if self.rising:
            return base
        gain = self.ddp_ratio(relative_norms) * agreement / step_agreement
        excess = steadiness * np.maximum(np.minimum(gain, MAX_GAIN) - base, 0)
        return np.where(np.isnan(excess), 0, excess) + base  # NaN if m or m' is 0

    def base_gains(self, norms: ndarray) -> ndarray:
        """Return each block's base gain b, given the workers' norms over the mean's.

        A constant b would resonate with the inner momentum, and diverge even on a quadratic. So b is at most that
        ratio, which is √n for noise, but 1 for an oscillation that all workers share.
        """
        return np.minimum(np.fmax(norms.mean(0), 1), self.max_base_gain)  # fmax ignores NaN

    def ddp_ratio(self, norms: ndarray) -> ndarray | float:
        """Return G, the length of DDP's update over that of the workers' mean, given their norms over the mean's.

        Adam divides by the root of signal + noise, and DDP has 1/n of a worker's noise. So G is 1 if the workers agree,
        and √n if they do not. A single gradient has more noise than a pseudo-gradient, which averages several.
        """
        if self.lr_scale is not None:
            return 1 / self.lr_scale
        n = len(self.shares) ** 2 / sum(share**2 for share in self.shares)  # the effective number of workers
        if n <= 1:
            return 1.0
        squares = norms**2 / np.array([[share or 1.0] for share in self.shares])
        noise = np.maximum(squares.mean(0) - 1, 0) * (n / (n - 1))
        signal = np.maximum(1 - noise / n, 0)
        noise *= max(self.period, (1 + self.beta) / (1 - self.beta))
        return np.sqrt((signal + noise) / (signal + noise / n))


class ProgressState:
    """Applies the rule to the blocks that this worker owns in one bucket.

    Args:
        rule: the rule at this sync; None leaves the outer steps as they are.
        state: the runtime's slow state, from which that of blocks that have another owner now is dropped.
        blocks: the blocks.
        thin: whether each of them is of a thin matrix.
        like: a tensor with the dtype and device of the state.
    """

    def __init__(
        self, rule: ProgressRule | None, state: State, blocks: OwnedRanges, thin: ndarray, like: Tensor
    ) -> None:
        self._rule, self._thin = rule, thin
        for p, at in blocks.given_up(state, PREVIOUS_MEAN):
            del state[p][PREVIOUS_MEAN][at], state[p][PAUSE_LEFT][at]
        if rule is not None:
            self._previous_mean = blocks.pack(state, PREVIOUS_MEAN, like)
            self._pauses = blocks.pack(state, PAUSE_LEFT, like, rule.first_pause, per_element=False)

    @contextmanager
    def previous_mean(self, device: torch.device) -> Iterator[Tensor | None]:
        """Yield m' on a device, to be replaced there by m; None without a rule."""
        if self._rule is None:
            yield None
        else:
            yield (values := self._previous_mean.to(device))
            write_back(self._previous_mean, values)

    def gains(self, statistics: Tensor | None) -> ndarray | None:
        """Return :meth:`ProgressRule.gains`. The host computes these few numbers, which saves a GPU forty launches."""
        if self._rule is None or statistics is None:
            return None
        copies = [fetched(statistics), fetched(self._pauses)]
        numbers, pauses = (wait().numpy().astype(np.float64) for wait in copies)
        with np.errstate(all="ignore"):
            gains = self._rule.gains(numbers, pauses, self._thin)
        self._pauses.copy_(torch.from_numpy(pauses), non_blocking=True)
        return gains
