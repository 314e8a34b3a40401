"""Names the keyword arguments of a strategy in its signature, which is all that LightningCLI reads."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any, TypeVar, cast, get_type_hints

from lightning_slowmo.presets import PRESETS
from lightning_slowmo.runtime.saved_arguments import with_keywords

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

    Args:
        options: the types of further arguments, besides the settings of algorithms.
    """

    def decorate(original: Constructor) -> Constructor:
        @functools.wraps(original)
        def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
            original(self, *args, **kwargs)

        types = setting_types() | dict(options or {})
        added = sorted(types.keys() - inspect.signature(original).parameters.keys())
        return cast(Constructor, with_keywords(__init__, {name: types[name] for name in added}))

    return decorate
