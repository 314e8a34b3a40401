"""Simulated workers: coroutines in one process, for comparing algorithms without a cluster and for tests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any, TypeVar

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor

from lightning_slowmo.communication.workers import TIMEOUT, SyncError, Workers

T = TypeVar("T")


class SimulatedWorkers(Workers):
    """A worker that runs as a coroutine in this process; see :class:`Workers` for the methods."""

    poll_seconds = 0.0

    def __init__(self, rank: int, size: int, called: dict[int | str, int], timeout: timedelta = TIMEOUT) -> None:
        super().__init__(timeout=timeout)
        self.rank, self.size, self.processes = rank, size, size
        self._called = called

    def _exchange(self, message: Any, sent: int = 0, received: int = 0) -> list[Any]:
        """Yield to the other workers, and return the messages of all workers by rank."""
        self.sent += sent
        self.received += received
        if self.size == 1:  # also outside of together()
            return [message]
        restore = modes()
        messages = getcurrent().parent.switch(message.clone() if isinstance(message, Tensor) else message)
        restore()
        return messages

    def mean(self, x: Tensor) -> Callable[[], Tensor]:
        each = 2 * x.nbytes * (self.size - 1) // self.size
        # The list avoids a copy, as x is unchanged until the result; detach() keeps the storage while replicas swap.
        messages = self._exchange([self.weigh(x).detach()], each, each)

        def result() -> Tensor:
            if len(messages) == self.size:  # the first worker to wait computes the shared result
                total = messages[0][0].clone()
                for (other,) in messages[1:]:
                    total += other
                messages.append(total.div_(self.size))
            return x.copy_(messages[-1])

        return result

    def broadcast(self, x: Tensor) -> Callable[[], Tensor]:
        each = x.nbytes * (self.size - 1) // self.size
        messages = self._exchange(x, each, each)
        return lambda: x.copy_(messages[0])

    def send(self, message: Tensor, to: Sequence[int], sources: Sequence[int]) -> Callable[[], list[Tensor]]:
        messages = self._exchange(message, message.nbytes * len(to), message.nbytes * len(sources))
        return lambda: [messages[peer].clone() for peer in sources]

    def all_to_all(self, messages: Tensor) -> Callable[[], Tensor]:
        each = messages[0].nbytes * (self.size - 1)
        rows = self._exchange(messages, each, each)
        return lambda: torch.stack([row[self.rank] for row in rows])

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        each = message.nbytes * (self.size - 1)
        rows = self._exchange(message, each, each)
        return lambda: torch.stack(rows)

    gather_numbers = all_gather  # type: ignore[assignment]

    def gather_objects(self, value: Any) -> list[Any]:
        return self._exchange(value)

    def defer(self, second_half: Callable[[], T]) -> Callable[[], T]:
        """Run the phase now: messages arrive instantly, and workers must not switch within a step."""
        result = second_half()
        return lambda: result

    def call(self, meeting: int | str, step: int) -> int:
        return self._called.setdefault(meeting, step)

    def called(self, meeting: int) -> int | None:
        return self._called.get(meeting)


def simulated(size: int, timeout: timedelta = TIMEOUT) -> list[Workers]:
    """Create ``size`` simulated workers, ordered by rank."""
    called: dict[int | str, int] = {}
    return [SimulatedWorkers(rank, size, called, timeout) for rank in range(size)]


def together(workers: Sequence[Workers], function: Callable[[Workers], T]) -> list[T]:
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
