"""Finds the optimizers that a wrapper or a container holds, and recognizes other libraries' optimizers by name."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from torch.optim import Optimizer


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
