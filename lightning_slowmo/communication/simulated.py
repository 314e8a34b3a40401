"""The scheduler of simulated workers, which run as coroutines in one process and switch at each collective."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, NamedTuple

import torch
from greenlet import getcurrent, greenlet

from lightning_slowmo.communication.process_groups import SyncError


def yield_turn(message: Any) -> list[Any]:
    """Suspend this worker until every worker has passed a message; return the messages by rank."""
    restore = modes()
    messages = getcurrent().parent.switch(message)
    restore()
    return messages


class _Pause(NamedTuple):
    """The message of a worker that needs no other."""

    value: Any


def all_pause_with(value: Any) -> bool:
    """Return whether all workers call this next, with equal values. Workers that are in a collective do not notice."""
    messages = yield_turn(_Pause(value))
    return bool(messages) and all(message == messages[0] for message in messages)


def together[W, T](workers: Sequence[W], function: Callable[[W], T]) -> list[T]:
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
    """Return a function that restores torch's grad mode, autocast and default dtype, which workers may change."""
    grad, dtype = torch.is_grad_enabled(), torch.get_default_dtype()
    autocast = [(kind, torch.is_autocast_enabled(kind), torch.get_autocast_dtype(kind)) for kind in ("cpu", "cuda")]

    def restore() -> None:
        torch.set_grad_enabled(grad)
        if torch.get_default_dtype() is not dtype:  # setting it is slow
            torch.set_default_dtype(dtype)
        for kind, enabled, precision in autocast:
            torch.set_autocast_enabled(kind, enabled)
            torch.set_autocast_dtype(kind, precision)
        torch.clear_autocast_cache()  # its casts are those of the previous worker's weights

    return restore


def take_turns[T](
    functions: Sequence[Callable[[], T]], replicas: Sequence[AbstractContextManager[Any]] | None = None
) -> list[T]:
    """Run one function per worker round-robin, switching workers at each collective.

    If one worker raises an exception, the others are unwound first: their ``finally`` blocks see their own state.

    Args:
        functions: the code of each worker, by rank.
        replicas: per-worker contexts, entered whenever that worker runs.
    """
    coroutines = [greenlet(lambda _, function=function: function()) for function in functions]
    workers: list[Any] = list(zip(coroutines, replicas or [nullcontext()] * len(coroutines), strict=True))
    restore = modes()
    messages: list[Any] = []

    def resume(rank: int, received: list[Any]) -> Any:
        coroutine, context = workers[rank]
        with context:
            restore()
            return coroutine.switch(received)

    try:
        while True:
            yielded = [resume(rank, messages) for rank in range(len(workers))]
            paused = [rank for rank, message in enumerate(yielded) if isinstance(message, _Pause)]
            if len(paused) < len(workers):  # the others wait for their next messages
                for rank in paused:
                    yielded[rank] = resume(rank, [])
            ended = [coroutine.dead for coroutine in coroutines]
            if all(ended):
                return yielded
            if any(ended):
                raise SyncError(f"Worker {ended.index(False)} waits for worker {ended.index(True)}, which has ended.")
            messages = yielded
    finally:
        for coroutine, context in workers:
            if coroutine:  # suspended in a collective
                with context, suppress(Exception):  # the first error is the cause
                    coroutine.throw()
        restore()
