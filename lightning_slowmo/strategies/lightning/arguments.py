"""Separates an algorithm's settings from a loop's other arguments, and suggests a fix for an unknown one."""

import inspect
from collections.abc import Sequence
from dataclasses import fields, is_dataclass, replace
from typing import Any

from lightning.pytorch import Trainer

from lightning_slowmo.checks import argument_for, foreign_advice, nearest
from lightning_slowmo.presets import configuration
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.settings import overridden
from lightning_slowmo.runtime.signatures import signature


def with_settings(
    caller: str, algorithm: Algorithm | str, given: dict[str, Any], *consumers: Any, options: Sequence[str] = ()
) -> Algorithm:
    """Return the algorithm's configuration, overridden by the hyperparameters among a call's keyword arguments.

    Args:
        caller: name of the function or class that was called.
        algorithm: a configuration, or the name of a preset.
        given: the call's keyword arguments; the algorithm's hyperparameters are removed from it.
        consumers: the functions and classes that receive the remaining arguments.
        options: the names of the caller's further arguments, for suggestions.

    Raises:
        TypeError: if an argument is unknown; the message suggests a fix.
    """
    chosen: Any = configuration(algorithm)
    hyperparameters = [field.name for field in fields(chosen) if field.init] if is_dataclass(chosen) else []
    settings = {name: given.pop(name) for name in hyperparameters if name in given}
    signatures = (signature(inspect.unwrap(consumer.__init__)) for consumer in consumers)
    parameters = [p for each in signatures for p in [*each.parameters.values()][1:]]
    known = [p.name for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL) and p.name != "sync_every"]
    for name, value in given.items():
        if name not in known:
            suggestion = advice(chosen, hyperparameters, [*dict.fromkeys([*options, *known])], name, value)
            raise TypeError(f"{caller} got an unexpected argument {name}={value!r}. {suggestion}")
    return overridden(chosen, settings)


def advice(chosen: Algorithm, hyperparameters: list[str], known: list[str], name: str, value: Any) -> str:
    """Suggest a fix for an argument that is neither ``known`` to the caller nor among the algorithm's fields."""
    for part in hyperparameters:
        inner: Any = getattr(chosen, part)
        if is_dataclass(type(inner)) and name in {field.name for field in fields(inner)}:
            return f"It belongs to the {part}: {part}={replace(inner, **{name: value})!r}."
    if name in signature(Trainer).parameters.keys() - {"strategy"}:
        return f"It belongs beside the strategy: Trainer(strategy=..., {name}={value!r})."
    if translation := foreign_advice(name, value):
        return translation
    if suggestion := argument_for(name, hyperparameters) or nearest(name, [*known, *hyperparameters]):
        return f"Did you mean {suggestion}?"
    return f"Allowed are {', '.join(known)}, and settings of {type(chosen).__name__}: {', '.join(hyperparameters)}."
