"""Lets ``torch.load`` find an allowed class of this package under the paths that it had in earlier versions.

``torch.serialization.add_safe_globals`` allows a class under its current path, and the safe loader imports nothing,
so it never meets the aliases of :mod:`module_aliases`. This module adds names only: no other object becomes loadable.

Patches the list of allowed classes in ``torch.load`` on import and for good.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from torch import _weights_only_unpickler

from lightning_slowmo.compat.module_aliases import ALIASES, DEPRECATING, OLD_MODULES, SEARCHED, full_name, names_of


@cache
def _names_by_import(cls: type) -> frozenset[str]:
    """Return the qualified names under which an import gives a class, in current modules and in earlier ones."""
    loaded = [name.partition(".")[2] for name in list(sys.modules) if name.startswith("lightning_slowmo.")]
    found: set[str] = set()
    for path in {*OLD_MODULES.values(), *loaded}:
        successor = ALIASES.get(path, path)
        for place in (successor, *SEARCHED) if successor in DEPRECATING else (successor,):
            if full_name(place) in sys.modules:  # loading a file must not import the optional kernels
                found.update(f"{full_name(path)}.{name}" for name, value in names_of(place).items() if value is cls)
    return frozenset(found)


def _allowed_under_all_names(allowed_by_the_program: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the objects that the program has allowed, with the other names of this package's classes among them."""
    allowed = allowed_by_the_program()
    for value in list(allowed.values()):
        if isinstance(value, type) and value.__module__.startswith("lightning_slowmo."):
            for other in _names_by_import(value):
                allowed.setdefault(other, value)
    return allowed


# A torch without this private function still trains, and its own error names the path that a program must allow.
if _original := getattr(_weights_only_unpickler, "_get_user_allowed_globals", None):
    _weights_only_unpickler._get_user_allowed_globals = partial(_allowed_under_all_names, _original)
