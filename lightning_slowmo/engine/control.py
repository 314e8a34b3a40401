"""The control message with which fixed workers start each sync: a few numbers per process, whatever the model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.membership import REQUESTS

FLAGS = (*REQUESTS, "last_batch", "non_blocking", "barrier", "nonfinite", "buffer_sync")
"""The booleans of a message, which share one number."""

BITS = {name: 1 << index for index, name in enumerate(FLAGS)}


class Gathered:
    """The control messages of all processes.

    Args:
        rows: one message per process: the flags, and then the fields.
        fields: this process's fields, for their names and lengths.

    Attributes:
        anywhere: the flags that at least one process has set.
    """

    def __init__(self, rows: np.ndarray[Any, Any], fields: Mapping[str, Sequence[float]]) -> None:
        self._flags, bounds = rows[:, 0].astype(np.int64), accumulate(map(len, fields.values()), initial=1)
        self._fields = {name: rows[:, start:end] for name, (start, end) in zip(fields, pairwise(bounds), strict=True)}
        union = int(np.bitwise_or.reduce(self._flags))
        self.anywhere = {name for name, bit in BITS.items() if union & bit}

    def flag(self, name: str) -> np.ndarray[Any, Any]:
        """Return for each process whether it has set a flag."""
        return self._flags & BITS[name] > 0

    def __getitem__(self, name: str) -> np.ndarray[Any, Any]:
        """Return a field, with one row per process."""
        return self._fields[name]

    def differs(self, name: str) -> bool:
        """Return whether the processes disagree on a digest. Those that have sent -1 do not count."""
        return len(set(self[name][:, 0].tolist()) - {-1}) > 1


def launch_control(
    workers: Workers, flags: Collection[str], fields: Mapping[str, Sequence[float]]
) -> Callable[[], Gathered]:
    """Collective: launch a control all-gather, and return a function that waits for it."""
    numbers = [sum(BITS[name] for name in flags), *(number for field in fields.values() for number in field)]
    rows = workers.gather_numbers(torch.from_numpy(np.array(numbers, dtype=np.float64)))
    return cache(lambda: Gathered(rows().numpy(), fields))
