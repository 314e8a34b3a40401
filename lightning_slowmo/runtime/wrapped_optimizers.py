"""Finds the optimizers that a wrapper or a container holds, and recognizes other libraries' optimizers by name."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

from torch.optim import Optimizer

HOOKED_STEP = Optimizer.profile_hook_step(print).__code__
"""The code of the function with which torch wraps every ``step``, and which runs the hooks."""


def running_steps(skipped: int = 0) -> list[Optimizer]:
    """Return the optimizers within whose ``step`` or step hooks the caller runs, but for the ``skipped`` innermost.

    The stack is read, because no hook follows a step that raises an exception, and so none could keep a count. Call
    this with ``torch.compile`` disabled.
    """
    running = []
    frame: FrameType | None = sys._getframe(1)
    while frame:
        if frame.f_code is HOOKED_STEP:
            running.append(frame)
        frame = frame.f_back
    return [each.f_locals["self"] for each in running[skipped:]]


def members(owner: Any) -> Iterator[Optimizer]:
    """Yield the optimizers among an object's attributes, also those in a list, a tuple or a dictionary."""
    for value in getattr(owner, "__dict__", {}).values():
        yield from (each for each in _contents(value) if issubclass(type(each), Optimizer))


def with_members(optimizers: Iterable[Any], follows: Callable[[Optimizer], bool] = lambda _: True) -> list[Any]:
    """Return each optimizer once, and after it its members at any depth, as far as ``follows`` accepts them."""
    found: dict[int, Any] = {}
    waiting = [*optimizers]
    while waiting:
        optimizer = waiting.pop(0)
        if id(optimizer) not in found:
            found[id(optimizer)] = optimizer
            waiting[:0] = filter(follows, members(optimizer))
    return [*found.values()]


def is_named(optimizer: Any, words: Sequence[str]) -> bool:
    """Return whether the name of an optimizer's class, or of one of its bases, has one of some lower-case words."""
    return any(word in kind.__name__.lower() for kind in type(optimizer).__mro__ for word in words)


def _contents(value: Any) -> Iterable[Any]:
    """Return the items of a container, or the value alone. ``isinstance`` would raise for a dead weak proxy."""
    if issubclass(type(value), dict):
        return value.values()
    return value if issubclass(type(value), list | tuple) else [value]
