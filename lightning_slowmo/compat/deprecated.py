"""Helpers that define deprecated names, arguments and attributes. Each warns once and names its replacement."""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from operator import attrgetter
from typing import Any

_warned: set[str] = set()


def deprecated(old: str, new: str) -> None:
    """Emit a DeprecationWarning, once per process, at the user's line.

    Args:
        old: the deprecated name or call.
        new: a sentence that names the replacement.
    """
    if old in _warned:
        return
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("lightning_slowmo", "importlib"):
        level, frame = level + 1, frame.f_back
    warnings.warn(f"{old} is deprecated. {new}", DeprecationWarning, stacklevel=level)
    _warned.add(old)  # not if a filter has made the warning an error


def accept(
    cls: Any, upgrade: Callable[[list[Any], dict[str, Any]], None] | None = None, **removed: tuple[Any, Any, str | None]
) -> None:
    """Add deprecated keyword arguments to the constructor of a class and to its signature, which LightningCLI reads.

    Args:
        cls: the class to patch.
        upgrade: a function that edits the positional and keyword arguments in place before the constructor runs.
        removed: the type, default and advice of each argument. The argument is dropped with that advice as a warning;
            if the advice is None, it is left for ``upgrade`` to handle.
    """
    original = cls.__init__
    signature = inspect.signature(original)

    @functools.wraps(original)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        for name, (_, default, advice) in removed.items():
            if advice and kwargs.pop(name, default) not in (default, None):
                deprecated(f"{cls.__name__}({name}=...)", advice)
        arguments = list(args)
        if upgrade:
            upgrade(arguments, kwargs)
        original(self, *arguments, **kwargs)

    current = [parameter for parameter in signature.parameters.values() if parameter.name not in removed]
    variadic = [current.pop()] if current[-1].kind is inspect.Parameter.VAR_KEYWORD else []
    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, (annotation, default, _) in removed.items()
    ]
    by_kind = sorted([*added, *current], key=lambda parameter: parameter.kind)
    __init__.__signature__ = signature.replace(parameters=[*by_kind, *variadic])  # type: ignore[attr-defined]
    __init__.__annotations__ = {**original.__annotations__, **{name: hint for name, (hint, *_) in removed.items()}}
    cls.__init__ = __init__


def renamed_argument(cls: Any, name: str, old: str, new: str) -> None:
    """Let a method of a class accept a deprecated name of one of its arguments."""
    original = getattr(cls, name)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        if old in kwargs:
            deprecated(f"{cls.__name__}.{name}({old}=...)".replace(".__init__", ""), f"Use {new}=.")
            kwargs[new] = kwargs.pop(old)
        return original(*args, **kwargs)

    setattr(cls, name, call)


def renamed(owner: Any, **names: str) -> None:
    """Add silent aliases, given as ``old="new"``, for members of a class or module."""
    for old, new in names.items():
        setattr(owner, old, getattr(owner, new))


def moved(cls: Any, **names: str) -> None:
    """Add deprecated aliases, given as ``old="new"``, for instance attributes of a class."""
    for old, new in names.items():
        attribute(cls, old, attrgetter(new), new, lambda self, value, new=new: setattr(self, new, value))  # type: ignore[misc]


def attribute(
    cls: Any, name: str, read: Callable[[Any], Any], new: str, write: Callable[[Any, Any], None] | None = None
) -> None:
    """Add a deprecated property to a class.

    Args:
        cls: the class to patch.
        name: the name of the property.
        read: the getter.
        new: the replacement that the warning names.
        write: the setter, or None for a read-only property.
    """
    setattr(cls, name, property(_warning(cls, name, new, read), write and _warning(cls, name, new, write)))


def method(cls: Any, name: str, function: Callable[..., Any], new: str) -> None:
    """Add a function to a class as a deprecated method, whose warning names ``new``."""
    setattr(cls, name, functools.wraps(function)(_warning(cls, name, new, function)))


def _warning(cls: Any, name: str, new: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def use(*args: Any, **kwargs: Any) -> Any:
        deprecated(f"{cls.__name__}.{name}", f"Use {new}.")
        return function(*args, **kwargs)

    return use


def overridable(cls: Any, **names: str) -> None:
    """Add deprecated aliases, given as ``old="new"``, for members that subclasses may override under either name.

    An alias refers to the definition in its own class, so that an override may call it through ``super()``.
    """

    def link(subclass: Any) -> None:
        own = vars(subclass)
        for old, new in names.items():
            if old in own and new not in own:
                deprecated(f"Defining {subclass.__name__}.{old}", f"Name it {new}.")
                setattr(subclass, new, own[old] if inspect.isfunction(own[old]) else Alias(old))
            elif new in own and old not in own:
                if inspect.isfunction(own[new]):
                    method(subclass, old, own[new], f"{new}()")
                elif isinstance(own[new], property):
                    attribute(subclass, old, own[new].fget, new, own[new].fset)
                else:
                    setattr(subclass, old, Alias(new, f"{subclass.__name__}.{old}"))
        for other in subclass.__subclasses__():
            link(other)

    inherited = cls.__init_subclass__

    def init_subclass(subclass: Any, **options: Any) -> None:
        getattr(inherited, "__func__", lambda _, **given: inherited(**given))(subclass, **options)
        link(subclass)

    link(cls)
    cls.__init_subclass__ = classmethod(init_subclass)


class Alias:
    """Forwards to another attribute, also on the class: a subclass may extend its base's tuple of keys.

    Args:
        name: the other attribute.
        old: the name to report as deprecated; none for a silent alias.
    """

    def __init__(self, name: str, old: str = "") -> None:
        self.name, self.old = name, old

    def __get__(self, instance: Any, cls: type) -> Any:
        if instance is not None and self.old:  # tools read all members of a class
            deprecated(self.old, f"Use {self.name}.")
        return getattr(cls if instance is None else instance, self.name)

    def __set__(self, instance: Any, value: Any) -> None:
        setattr(instance, self.name, value)


class Removed:
    """A member without a replacement. Reading it raises an AttributeError that names the alternative."""

    def __init__(self, name: str, advice: str) -> None:
        self.name, self.advice = name, advice

    def __get__(self, instance: Any, cls: type) -> Any:
        if instance is None:  # tools that list a class's members
            return self
        raise AttributeError(f"{cls.__name__}.{self.name} was removed in 0.6. {self.advice}")


def removed(cls: Any, **advice: str) -> None:
    """Make members of a class, given as ``name="advice"``, raise an AttributeError with that advice."""
    for name, text in advice.items():
        setattr(cls, name, Removed(name, text))
