"""Names the keyword arguments of a strategy in its signature, which is all that LightningCLI reads."""

from __future__ import annotations

import argparse
import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any, TypeVar, cast, get_type_hints

from lightning_slowmo.presets import PRESETS

Constructor = TypeVar("Constructor", bound=Callable[..., None])


def setting_types() -> dict[str, Any]:
    """Return each setting of the presets' classes, with the union of the types that they give it."""
    types: dict[str, Any] = {}
    algorithm: Any
    for algorithm in dict.fromkeys(map(type, PRESETS.values())):
        hints = get_type_hints(algorithm)
        for name in (field.name for field in fields(algorithm) if field.init):
            types[name] = types.get(name, hints[name]) | hints[name] | None  # a bare dataclass would always be passed
    return types


def naming_settings(options: Mapping[str, Any] | None = None) -> Callable[[Constructor], Constructor]:
    """Return a decorator that adds to a constructor's signature what it takes through ``**settings``.

    These arguments have the default ``argparse.SUPPRESS``, so a parser passes on and saves only those that were given.

    Args:
        options: the types of further arguments, besides the settings of algorithms.
    """

    def decorate(original: Constructor) -> Constructor:
        @functools.wraps(original)
        def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
            original(self, *args, **kwargs)

        signature = inspect.signature(original)
        *named, variadic = signature.parameters.values()
        types = setting_types() | dict(options or {})
        types = {name: types[name] for name in sorted(types.keys() - signature.parameters.keys())}
        added = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=argparse.SUPPRESS, annotation=hint)
            for name, hint in types.items()
        ]
        __init__.__signature__ = signature.replace(parameters=[*named, *added, variadic])  # type: ignore[attr-defined]
        __init__.__annotations__ = original.__annotations__ | types
        return cast(Constructor, __init__)

    return decorate
