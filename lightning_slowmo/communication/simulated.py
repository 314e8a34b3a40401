"""Many workers in one process, which take turns: to compare algorithms without a cluster, and for tests."""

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
    """One of several workers of this process; see :class:`Workers` for the methods."""

    poll_seconds = 0.0

    def __init__(self, rank: int, size: int, called: dict[int | str, int], timeout: timedelta = TIMEOUT) -> None:
        super().__init__(timeout=timeout)
        self.rank, self.size, self.processes = rank, size, size
        self._called = called

    def _everyones(self, message: Any, sent: int = 0, received: int = 0) -> list[Any]:
        """Hand over a message and collect those of all workers, which have their turns before this returns."""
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
        # In a list it is not copied, as x waits for the mean; detached, it stays this worker's while others have turns.
        messages = self._everyones([self.weigh(x).detach()], each, each)

        def result() -> Tensor:
            if len(messages) == self.size:  # the first to ask computes it for all
                total = messages[0][0].clone()
                for (other,) in messages[1:]:
                    total += other
                messages.append(total.div_(self.size))
            return x.copy_(messages[-1])

        return result

    def broadcast(self, x: Tensor) -> Callable[[], Tensor]:
        each = x.nbytes * (self.size - 1) // self.size
        messages = self._everyones(x, each, each)
        return lambda: x.copy_(messages[0])

    def send(self, message: Tensor, to: Sequence[int], sources: Sequence[int]) -> Callable[[], list[Tensor]]:
        messages = self._everyones(message, message.nbytes * len(to), message.nbytes * len(sources))
        return lambda: [messages[peer].clone() for peer in sources]

    def all_to_all(self, messages: Tensor) -> Callable[[], Tensor]:
        each = messages[0].nbytes * (self.size - 1)
        rows = self._everyones(messages, each, each)
        return lambda: torch.stack([row[self.rank] for row in rows])

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        each = message.nbytes * (self.size - 1)
        rows = self._everyones(message, each, each)
        return lambda: torch.stack(rows)

    gather_numbers = all_gather  # type: ignore[assignment]

    def gather_objects(self, value: Any) -> list[Any]:
        return self._everyones(value)

    def defer(self, second_half: Callable[[], T]) -> Callable[[], T]:
        """Begin it now: messages arrive at once, and no worker may take its turn in the middle of another's step."""
        begun = second_half()
        return lambda: begun

    def call(self, meeting: int | str, step: int) -> int:
        return self._called.setdefault(meeting, step)

    def called(self, meeting: int) -> int | None:
        return self._called.get(meeting)


def simulated(size: int, timeout: timedelta = TIMEOUT) -> list[Workers]:
    """Make workers of this process, by rank."""
    called: dict[int | str, int] = {}
    return [SimulatedWorkers(rank, size, called, timeout) for rank in range(size)]


def together(workers: Sequence[Workers], function: Callable[[Workers], T]) -> list[T]:
    """Run a function for each worker, as processes would: ``together(Workers.simulated(32), train)``.

    Args:
        workers: from :meth:`Workers.simulated`.
        function: what each worker does, given its :class:`Workers`.

    Returns:
        What the function returned, by rank.

    Raises:
        SyncError: if a worker waits for one that has ended.
    """
    return take_turns([lambda each=each: function(each) for each in workers])  # type: ignore[misc]


def modes() -> Callable[[], None]:
    """Return a function that restores the present modes of torch, which contexts of each worker may change."""
    grad, dtype = torch.is_grad_enabled(), torch.get_default_dtype()

    def restore() -> None:
        torch.set_grad_enabled(grad)
        torch.set_default_dtype(dtype)

    return restore


def take_turns(
    functions: Sequence[Callable[[], T]], replicas: Sequence[AbstractContextManager[Any]] | None = None
) -> list[T]:
    """Run a function for each worker: until it needs messages of the others, then that of the next one.

    Args:
        functions: by rank.
        replicas: contexts in which each worker has its turns.
    """
    turns = [greenlet(lambda _, function=function: function()) for function in functions]
    contexts: Sequence[AbstractContextManager[Any]] = replicas or [nullcontext()] * len(turns)
    restore = modes()
    answers: list[Any] = []
    while True:
        given = []
        for turn, context in zip(turns, contexts, strict=True):
            with context:
                restore()
                given.append(turn.switch(answers))
        restore()
        ended = [turn.dead for turn in turns]
        if all(ended):
            return given
        if any(ended):
            raise SyncError(f"Worker {ended.index(False)} waits for worker {ended.index(True)}, which has ended.")
        answers = given
