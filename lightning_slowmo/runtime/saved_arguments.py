"""Lets a constructor take the keys of LightningCLI's files, which the parser looks up in its signature."""

import argparse
import functools
import inspect
from collections.abc import Callable, Mapping
from operator import attrgetter
from types import ModuleType
from typing import Any

import wrapt

from lightning_slowmo.runtime.signatures import signature

RETIRED_KEYS = {
    "as_far": "match_row_norms",
    "bucket_cap_mb": None,
    "divided": None,
    "sgd_share": "sgd_lr_scale",
    "shard_slow_state": None,
    "workers_per_node": "processes_per_worker",
}
"""Keys of saved files that are no arguments, each with the argument that takes its value, if it has an effect."""


class SavedValue:
    """The value of a retired key, as the parser has read it from a file. A program has no such value to pass."""

    def __init__(self, value: Any) -> None:
        self.value = value


@wrapt.when_imported("jsonargparse.typing")
def _register_saved_value(types: ModuleType) -> None:
    types.register_type(SavedValue, serializer=attrgetter("value"))


def with_keywords(constructor: Callable[..., None], types: Mapping[str, Any]) -> Callable[..., None]:
    """Add keyword arguments to a constructor's signature. A parser passes on and saves only those that were given."""
    own = signature(constructor)
    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=argparse.SUPPRESS, annotation=hint)
        for name, hint in types.items()
    ]
    parameters = sorted([*own.parameters.values(), *added], key=lambda parameter: parameter.kind)
    constructor.__signature__ = own.replace(parameters=parameters)  # type: ignore[attr-defined]
    constructor.__annotations__ = constructor.__annotations__ | dict(types)
    return constructor


def reading_retired_keys[Class: type](*keys: str) -> Callable[[Class], Class]:
    """Return a decorator by which a class takes some of the :data:`RETIRED_KEYS` from the parser alone."""

    def decorate(cls: Any) -> Any:
        original = cls.__init__

        @functools.wraps(original)
        def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
            for key in keys:
                if isinstance(kwargs.get(key), SavedValue | None):  # any other is an unexpected argument
                    saved = kwargs.pop(key, None)
                    if saved is not None and (argument := RETIRED_KEYS[key]):
                        kwargs[argument] = saved.value
            original(self, *args, **kwargs)

        def show_keys(_: ModuleType) -> None:
            with_keywords(__init__, dict.fromkeys(keys, SavedValue | None))

        cls.__init__ = __init__
        wrapt.register_post_import_hook(show_keys, "jsonargparse")
        return cls

    return decorate
