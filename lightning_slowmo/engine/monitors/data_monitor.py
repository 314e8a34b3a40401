"""Detects that the workers' data differ, from the drift samples in the control messages.

With shuffled data, a worker's offset from the average is noise, and soon points elsewhere. With data of its own, the
worker leaves the average in the same direction after every sync. The *drift cosine* measures this: it is the cosine
between all workers' offsets and their offsets some syncs earlier.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np

from lightning_slowmo.algorithms.lean.progress import inner_momentum
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop

LAG = 4.8
"""The fewest steps between two compared offsets, in time constants of the inner momentum: 48 at a momentum of 0.9."""

FEWEST_COSINES, WINDOW = 16, 64
"""The drift cosine is the mean of at least and at most this many cosines, of which up to four are taken per lag."""

THRESHOLD = 0.25
"""The data differ if the drift cosine exceeds this by three standard errors."""

FEWEST_ELEMENTS = 4
"""A sample counts only if the workers differ in this many of its elements; the cosine of fewer is too noisy."""

DATA_DIFFER = (
    "The workers' data seem to differ: each worker keeps drifting from the average in its own direction "
    "(sync/drift_cosine is {cosine:.2f} at step {step}, and near 0 with shuffled data). That can be harmless, but "
    "local steps are more sensitive to it than DDP. Shuffle the data across the workers if you can."
)


def is_monitored(runtime: Runtime) -> bool:
    """Return whether several workers take local steps, and every period starts from common parameters."""
    averages = all(isinstance(part, OuterLoop) and not part.skip_average for part in runtime.with_bases())
    return averages and runtime.workers.size > 1


def offsets(samples: np.ndarray[Any, Any], shares: Sequence[float] | None) -> np.ndarray[Any, Any]:
    """Return the workers' weighted offsets from their average, given their weighted samples as rows.

    Rounding errors become 0, because those of a constant weight would keep their direction.
    """
    average = np.outer(shares or np.ones(len(samples)), samples.mean(0))
    return np.where(np.isclose(samples, average, rtol=1e-12, atol=0), 0.0, samples - average)


class DataMonitor:
    """Follows the drift cosine of one optimizer's parameters. It is not saved, and starts again after a resume."""

    def __init__(self) -> None:
        self._directions: deque[tuple[int, np.ndarray[Any, Any]]] = deque()  # by step, until they are compared
        self._cosines: deque[float] = deque(maxlen=WINDOW)

    @property
    def cosine(self) -> float | None:
        """The drift cosine; None until there are enough samples."""
        return sum(self._cosines) / len(self._cosines) if len(self._cosines) >= FEWEST_COSINES else None

    @property
    def data_differ(self) -> bool:
        """Whether the drift cosine is significantly above :data:`THRESHOLD`."""
        if (cosine := self.cosine) is None:
            return False
        return bool(cosine - 3 * np.std(self._cosines) / len(self._cosines) ** 0.5 > THRESHOLD)

    def observe(self, runtime: Runtime, step: int, samples: np.ndarray[Any, Any]) -> None:
        """Record the workers' samples of a step: one row for each, multiplied by its share."""
        period = runtime.period * getattr(runtime, "fragments", 1)
        lag = max(round(LAG / (1 - inner_momentum(runtime.optimizer))), 2 * period)  # an overlap extends a period
        elapsed = step - self._directions[-1][0] if self._directions else lag
        if elapsed < 0:  # an earlier state has been loaded
            self._directions.clear()
            self._cosines.clear()
        if elapsed < lag / 4 or not np.isfinite(samples).all():
            return
        direction = offsets(samples, runtime.workers.shares)
        if direction.any(0).sum() < FEWEST_ELEMENTS:
            return
        direction /= np.linalg.norm(direction)
        self._directions.append((step, direction))
        if step - self._directions[0][0] >= lag:
            self._cosines.append(float(np.vdot(self._directions.popleft()[1], direction)))
