"""The control message with which fixed workers start each sync: a few numbers per process, whatever the model."""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import Any
from zlib import crc32

import numpy as np
import torch

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.membership.base import REQUESTS
from lightning_slowmo.engine.membership.places import AVERAGE, CHECKPOINT

_MEETING_FLAGS = "meeting", "by_step", "start", "behind", "missed_save"

FLAGS = (*REQUESTS, "non_blocking", "barrier", "nonfinite", "buffer_sync", *_MEETING_FLAGS)
"""The booleans of a message. They share one number with the place of a wait and the Trainer's ``global_step``."""

BITS = {name: 1 << index for index, name in enumerate(FLAGS)}

_PLACES = 2**8
"""The number of digests into which the names of places are hashed. Those that this package uses have one each."""


class Gathered:
    """The control messages of all processes.

    Args:
        rows: one message per process: the flags, and then the fields.
        fields: this process's fields, for their names and lengths.

    Attributes:
        anywhere: the flags that at least one process has set.
        global_steps: each process's ``global_step`` under manual optimization; otherwise zeros.
    """

    def __init__(self, rows: np.ndarray[Any, Any], fields: Mapping[str, Sequence[float]]) -> None:
        self._flags, bounds = rows[:, 0].astype(np.int64), accumulate(map(len, fields.values()), initial=1)
        self._fields = {name: rows[:, start:end] for name, (start, end) in zip(fields, pairwise(bounds), strict=True)}
        union = int(np.bitwise_or.reduce(self._flags))
        self.anywhere = {name for name, bit in BITS.items() if union & bit}
        self.global_steps, self._places = np.divmod(self._flags >> len(FLAGS), _PLACES)

    @property
    def all_meet(self) -> bool:
        """Whether all processes are in the same meeting."""
        return bool(self.flag("meeting").all() and (self._places == self._places[0]).all())

    @property
    def wait_apart(self) -> bool:
        """Whether all processes wait for the others, and not in the same barrier.

        Under automatic optimization, some ranks may load the averaged model themselves for a checkpoint that all save.
        """
        if not self.flag("barrier").all():
            return False
        places = set(self._places.tolist())
        save_together = places == {_digest(AVERAGE), _digest(CHECKPOINT)} and not self.global_steps.any()
        return "meeting" in self.anywhere or (len(places) > 1 and not save_together)

    @property
    def starts(self) -> bool:
        """Whether some processes are about to start the runtimes, and all others are in a meeting."""
        return "start" in self.anywhere and bool(self.flag("meeting").all())

    def flag(self, name: str) -> np.ndarray[Any, Any]:
        """Return for each process whether it has set a flag."""
        return self._flags & BITS[name] > 0

    def __getitem__(self, name: str) -> np.ndarray[Any, Any]:
        """Return a field, with one row per process."""
        return self._fields[name]

    def differs(self, name: str) -> bool:
        """Return whether the processes disagree on a digest. Those that have sent -1 do not count."""
        return len(set(self[name][:, 0].tolist()) - {-1}) > 1


def _digest(place: str) -> int:
    return crc32(place.encode()) % _PLACES


def launch_control(
    workers: Workers,
    flags: Collection[str],
    fields: Mapping[str, Sequence[float]],
    place: str = "",
    global_step: int = 0,
) -> Callable[[], Gathered]:
    """Collective: launch a control all-gather, and return a function that waits for it."""
    position = global_step * _PLACES + _digest(place)
    header = (position << len(FLAGS)) + sum(BITS[name] for name in flags)
    numbers = [header, *(number for field in fields.values() for number in field)]
    rows = workers.gather_numbers(torch.from_numpy(np.array(numbers, dtype=np.float64)))
    return cache(lambda: Gathered(rows().numpy(), fields))
