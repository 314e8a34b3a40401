"""Names the keyword arguments of a strategy in its signature, which is all that LightningCLI reads."""

from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import wraps
from inspect import Parameter
from typing import Any, cast, get_type_hints

from lightning_slowmo.presets import PRESETS
from lightning_slowmo.runtime.saved_arguments import with_keywords
from lightning_slowmo.runtime.signatures import signature
from lightning_slowmo.strategies.options import Options, options_of_loop


def setting_types() -> dict[str, Any]:
    """Return each setting of the presets' classes, with the union of the types that they give it."""
    types: dict[str, Any] = {}
    algorithm: Any
    for algorithm in dict.fromkeys(map(type, PRESETS.values())):
        hints = get_type_hints(algorithm)
        for name in (field.name for field in fields(algorithm) if field.init):
            types[name] = types.get(name, hints[name]) | hints[name] | None  # a bare dataclass would always be passed
    return types


def naming_options[Constructor: Callable[..., None]](
    loop: str, others: Mapping[str, Any] | None = None
) -> Callable[[Constructor], Constructor]:
    """Return a decorator that adds to a constructor's signature what it takes through ``**settings``.

    Args:
        loop: the loop whose options it takes.
        others: the types of further arguments, besides the options and the settings of algorithms.
    """

    def decorate(original: Constructor) -> Constructor:
        own, hints = signature(original), get_type_hints(Options)
        options = {name: hints[name] for name in options_of_loop(loop)}
        named = dict(own.parameters) | {
            name: Parameter(name, Parameter.KEYWORD_ONLY, default=getattr(Options, name), annotation=hint)
            for name, hint in options.items()
        }
        constructor: Any = wraps(original)(lambda *args, **kwargs: original(*args, **kwargs))  # checks unwrap it
        constructor.__signature__ = own.replace(parameters=sorted(named.values(), key=lambda each: each.kind))
        constructor.__doc__, constructor.__annotations__ = Options.__doc__, original.__annotations__ | options
        types = setting_types() | dict(others or {})
        added = {name: types[name] for name in sorted(types.keys() - named.keys())}
        return cast(Constructor, with_keywords(constructor, added))

    return decorate
