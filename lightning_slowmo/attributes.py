"""Sets attributes for the duration of a context, or of several that overlap."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def temporarily(target: object, **attributes: Any) -> Iterator[None]:
    """Give existing attributes of an object other values in this context."""
    before = {name: getattr(target, name) for name in attributes}
    for name, value in attributes.items():
        setattr(target, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)


class SharedPatches:
    """Replaces attributes of classes or modules for as long as any context needs that. They may end in any order.

    Args:
        patches: returns the owner, the name and the new value of each attribute, when the first context begins.
    """

    def __init__(self, patches: Callable[[], Iterable[tuple[Any, str, Any]]]) -> None:
        self._patches = patches
        self._originals: list[tuple[Any, str, Any]] = []
        self._contexts = 0

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Have the attributes replaced in this context."""
        self._contexts += 1
        try:
            for owner, name, value in self._patches() if self._contexts == 1 else ():
                self._originals.append((owner, name, vars(owner)[name]))
                setattr(owner, name, value)
            yield
        finally:
            self._contexts -= 1
            while self._originals and not self._contexts:
                setattr(*self._originals.pop())
