"""The scheduler of simulated workers, which run as coroutines in one process and switch at each collective."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

import torch
from greenlet import getcurrent, greenlet

from lightning_slowmo.communication.process_groups import SyncError

T = TypeVar("T")
W = TypeVar("W")


def yield_turn(message: Any) -> list[Any]:
    """Suspend this worker until every worker has passed a message; return the messages by rank."""
    restore = modes()
    messages = getcurrent().parent.switch(message)
    restore()
    return messages


def together(workers: Sequence[W], function: Callable[[W], T]) -> list[T]:
    """Run a function on every simulated worker: ``together(Workers.simulated(32), train)``.

    Args:
        workers: the result of :meth:`Workers.simulated`.
        function: the code of a worker, called with its :class:`Workers`.

    Returns:
        The return values, by rank.

    Raises:
        SyncError: if a worker waits for a worker that has already returned.
    """
    return take_turns([lambda each=each: function(each) for each in workers])  # type: ignore[misc]


def modes() -> Callable[[], None]:
    """Return a function that restores torch's current grad mode and default dtype, which workers may change."""
    grad, dtype = torch.is_grad_enabled(), torch.get_default_dtype()

    def restore() -> None:
        torch.set_grad_enabled(grad)
        torch.set_default_dtype(dtype)

    return restore


def take_turns(
    functions: Sequence[Callable[[], T]], replicas: Sequence[AbstractContextManager[Any]] | None = None
) -> list[T]:
    """Run one function per worker round-robin, switching workers at each collective.

    Args:
        functions: the code of each worker, by rank.
        replicas: per-worker contexts, entered whenever that worker runs.
    """
    coroutines = [greenlet(lambda _, function=function: function()) for function in functions]
    contexts: Sequence[AbstractContextManager[Any]] = replicas or [nullcontext()] * len(coroutines)
    restore = modes()
    messages: list[Any] = []
    while True:
        yielded = []
        for coroutine, context in zip(coroutines, contexts, strict=True):
            with context:
                restore()
                yielded.append(coroutine.switch(messages))
        restore()
        ended = [coroutine.dead for coroutine in coroutines]
        if all(ended):
            return yielded
        if any(ended):
            raise SyncError(f"Worker {ended.index(False)} waits for worker {ended.index(True)}, which has ended.")
        messages = yielded
