"""Reads signatures, whose annotations may name what only a type checker imports."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a function or a class. An annotation that has no value stays a forward reference."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251
