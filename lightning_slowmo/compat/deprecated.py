"""Tools for names, arguments and attributes of earlier versions: each says once what to write instead."""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from operator import attrgetter
from typing import Any

_told: set[str] = set()


def deprecated(old: str, new: str) -> None:
    """Warn that a program uses something old.

    Args:
        old: what it has written.
        new: a sentence that says what to write instead.
    """
    if old in _told:
        return
    _told.add(old)
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("lightning_slowmo", "importlib"):
        level, frame = level + 1, frame.f_back
    warnings.warn(f"{old} is of an earlier version of lightning-slowmo. {new}", DeprecationWarning, stacklevel=level)


def accept(
    kind: Any, change: Callable[[list[Any], dict[str, Any]], None] | None = None, **gone: tuple[Any, Any, str]
) -> None:
    """Let a class take arguments that it no longer has.

    Args:
        kind: the class.
        change: gets the arguments as they were given, by place and by name, and may change them.
        gone: for each argument that has no effect any more its type, its default, and what to write instead.
    """
    make = kind.__init__
    usual = inspect.signature(make)

    @functools.wraps(make)
    def __init__(self: Any, *places: Any, **names: Any) -> None:
        for name, (_, default, advice) in gone.items():
            if names.pop(name, default) not in (default, None):
                deprecated(f"{kind.__name__}({name}=...)", advice)
        arguments = list(places)
        if change:
            change(arguments, names)
        make(self, *arguments, **names)

    own = list(usual.parameters.values())
    last = [own.pop()] if own[-1].kind is inspect.Parameter.VAR_KEYWORD else []
    more = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, (annotation, default, _) in gone.items()
    ]
    by_kind = sorted([*more, *own], key=lambda parameter: parameter.kind)
    __init__.__signature__ = usual.replace(parameters=[*by_kind, *last])  # type: ignore[attr-defined]
    __init__.__annotations__ = {**make.__annotations__, **{name: kind for name, (kind, *_) in gone.items()}}
    kind.__init__ = __init__


def renamed(owner: Any, **names: str) -> None:
    """Let a class or module have some of its names under older ones, too."""
    for old, new in names.items():
        setattr(owner, old, getattr(owner, new))


def moved(kind: Any, **names: str) -> None:
    """Add deprecated aliases, given as ``old="new"``, for instance attributes of a class."""
    for old, new in names.items():
        attribute(kind, old, attrgetter(new), new, lambda each, value, new=new: setattr(each, new, value))  # type: ignore[misc]


def attribute(
    kind: Any, name: str, read: Callable[[Any], Any], new: str, write: Callable[[Any, Any], None] | None = None
) -> None:
    """Let objects of a class have an attribute that they no longer have.

    Args:
        kind: the class.
        name: of the attribute.
        read: returns its value for an object.
        new: what to use instead.
        write: sets it, if programs may.
    """

    def told(function: Callable[..., Any]) -> Callable[..., Any]:
        def use(*arguments: Any) -> Any:
            deprecated(f"{kind.__name__}.{name}", f"Use {new}.")
            return function(*arguments)

        return use

    setattr(kind, name, property(told(read), write and told(write)))
