"""Lets all workers act on ``max_time`` and on timed checkpoints after the same batch."""

from collections.abc import Callable, Sequence
from typing import Any

from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.strategies.lightning.lightning_patches import time_is_up


class Clocks:
    """Turns the clocks of Lightning's timed callbacks into requests, one for each time that a clock expires.

    These callbacks broadcast rank 0's clock after every batch. Here they run only after a batch in which all workers
    have agreed on such a request. A clock may stay overdue after that, as with ``min_steps``.

    Args:
        callbacks: the Timers, and the ModelCheckpoints with a ``train_time_interval``.
        is_first: whether this process is rank 0.

    Attributes:
        due: whether the callbacks run at the end of this batch.
    """

    def __init__(self, callbacks: Sequence[Any], is_first: bool) -> None:
        self._callbacks, self.due = callbacks if is_first else (), False
        self._served: dict[int, float | None] = {}  # by callback, the start of the interval that has been served

    def send(self, engine: Engine) -> None:
        """Request an agreement if a clock has expired. Call this before the engine counts a step."""
        if any(map(self._has_expired, self._callbacks)):
            engine.request("clock")

    def receive(self, engine: Engine) -> None:
        """Let the callbacks run if the workers have agreed to. Call this after the engine has counted a step."""
        if engine.has_agreed("clock"):
            engine.clear_request("clock")
            self.due = True

    def run_if_due(self, callback: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Call a callback's ``on_train_batch_end`` if it is due."""
        if self.due:
            if time_is_up(callback):
                self._served[id(callback)] = _interval_start(callback)
            hook(*args, **kwargs)

    def _has_expired(self, callback: Any) -> bool:
        if not time_is_up(callback):
            self._served.pop(id(callback), None)  # a Timer may have been given more time
            return False
        return (id(callback), _interval_start(callback)) not in self._served.items() and not self.due


def _interval_start(callback: Any) -> float | None:
    """Return when a ModelCheckpoint's current interval has begun; None for a Timer, which has only one."""
    return getattr(callback, "_last_time_checked", None)
