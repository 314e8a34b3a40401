"""Names the keyword arguments of a strategy in its signature, which is all that LightningCLI reads."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import fields
from inspect import Parameter
from typing import Any, TypeVar, cast, get_type_hints

from lightning_slowmo.presets import PRESETS
from lightning_slowmo.runtime.saved_arguments import with_keywords
from lightning_slowmo.strategies.options import Options, options_of_loop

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


def naming_options(
    loop: str, positional: str, others: Mapping[str, Any] | None = None
) -> Callable[[Constructor], Constructor]:
    """Return a decorator that adds to a constructor's signature what it takes through ``**settings``.

    Args:
        loop: the loop whose options it takes.
        positional: the options and keyword-only arguments that may follow its own positional ones, in this order.
        others: the types of further arguments, besides the options and the settings of algorithms.
    """

    def decorate(original: Constructor) -> Constructor:
        own, hints = inspect.signature(original), get_type_hints(Options)
        options = {name: hints[name] for name in options_of_loop(loop)}
        named = dict(own.parameters) | {
            name: Parameter(name, Parameter.KEYWORD_ONLY, default=getattr(Options, name), annotation=hint)
            for name, hint in options.items()
        }
        ordered = [named.pop(name).replace(kind=Parameter.POSITIONAL_OR_KEYWORD) for name in positional.split()]
        signature = own.replace(parameters=sorted([*named.values(), *ordered], key=lambda parameter: parameter.kind))

        @functools.wraps(original)
        def __init__(*args: Any, **kwargs: Any) -> None:
            original(**signature.bind_partial(*args).arguments, **kwargs)

        __init__.__signature__, __init__.__doc__ = signature, Options.__doc__  # type: ignore[attr-defined]
        __init__.__annotations__ = original.__annotations__ | options
        types = setting_types() | dict(others or {})
        added = sorted(types.keys() - signature.parameters.keys())
        return cast(Constructor, with_keywords(__init__, {name: types[name] for name in added}))

    return decorate
