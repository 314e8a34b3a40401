"""Warns if the workers' drift keeps growing, or stays far too high. A sudden NaN is left to the guard."""

import warnings
from collections.abc import Callable

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import fetched
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.engine.tensors.drift_sample import DriftSample
from lightning_slowmo.runtime.base import Runtime, learning_rates

INTERVAL = 12
"""The fewest steps between two observations."""

DOUBLINGS = 3
"""The number of observations, each with at least twice the distance of the one before, that cause the warning."""

FAR_APART = 0.2
"""Observations count only if the distance is at least this fraction of the parameters' norm."""

TOO_FAR, TOO_LONG = 0.5, 5
"""A drift of five times that of healthy runs causes the warning once it has lasted for so many observations."""


class DriftMonitor:
    """Follows one worker's distance from the average, for one optimizer.

    The reported drift is relative to the parameters, which diverge with it, so this uses the absolute distance. That is
    divided by the largest product of learning rate and period so far, because a warm-up also lets it grow.

    Attributes:
        warned: whether it has warned.
    """

    def __init__(self, sample: DriftSample) -> None:
        self.warned, self._sample = False, sample
        self._next_step, self._doublings, self._too_far = INTERVAL, 0, 0
        self._scale = self._level = 0.0
        self._observation: Callable[[], Tensor] | None = None  # read at the next one, so as not to wait for a GPU

    def observe(self, runtime: Runtime, drift: float | Tensor) -> None:
        """Record the relative drift at a sync."""
        if runtime.steps < self._next_step or runtime.in_lockstep:
            return
        self._next_step = runtime.steps + INTERVAL
        rate = max(learning_rates(runtime.optimizer), default=0.0)
        period = runtime.period * getattr(runtime, "fragments", 1)
        if self._observation and self._scale:
            self._count(*self._observation().tolist())
        self._scale = max(self._scale, rate * period)
        norm = self._sample.read(runtime).norm()
        self._observation = fetched(torch.stack([torch.ones_like(norm), norm]) * drift)
        if self._doublings >= DOUBLINGS or self._too_far >= TOO_LONG:
            self.warned = True
            trend = (
                "keeps growing" if self._doublings >= DOUBLINGS else f"stays above {TOO_FAR}, and should be below 0.1"
            )
            warnings.warn(
                f"The workers' drift {trend} (step {runtime.steps}): local steps diverge at a learning rate of "
                f"{rate:g} with a period of {period} steps, where DDP may not. Lower the rate or sync_every.",
                DivergenceWarning,
                stacklevel=2,
            )

    def release(self) -> None:
        """Drop the unread observation, which holds a CUDA event."""
        self._observation = None

    def _count(self, drift: float, distance: float) -> None:
        level, self._too_far = distance / self._scale, (self._too_far + 1) * (drift >= TOO_FAR)
        if level > 2 * self._level:
            if self._level and drift >= FAR_APART:
                self._doublings += 1
            self._level = level
