"""Keeps the earlier top-level modules working, as commands and as imports, without loading them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

_PACKAGES = {
    "accuracy": "hooks problems rows runs sensitivity shard_accuracy side_by_side stacked table",
    "compute": "launches sync_cost",
    "elastic": "elastic_sync goodput goodput_contenders",
    "hosts": "contenders delaying_switch images network preload processes torchft_peer",
    "links": "distant_nodes node_bytes owner_balance sharded_links sizes slow_links",
}

_MOVED = {
    f"benchmarks.{name}": f"benchmarks.{package}.{name}"
    for package, names in _PACKAGES.items()
    for name in names.split()
}


def _current_name(module: str) -> str | None:
    """Return the name that a moved module or one of its submodules has now; None for any other module."""
    top = ".".join(module.split(".")[:2])
    return module.replace(top, _MOVED[top], 1) if top in _MOVED else None


class _Finder(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        current = _current_name(fullname)
        spec = find_spec(current) if current else None
        return spec and ModuleSpec(fullname, self, origin=spec.origin, loader_state=current)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)

    def get_code(self, fullname: str) -> CodeType:
        """Return the program that ``python -m`` runs."""
        spec = find_spec(_current_name(fullname))
        return spec.loader.get_code(spec.name)


sys.meta_path.insert(0, _Finder())
