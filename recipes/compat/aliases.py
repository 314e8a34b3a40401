"""Makes moved modules available under their earlier names, as imports and as commands, without loading them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any


class MovedModules(MetaPathFinder, Loader):
    """Finds the modules that have moved.

    Args:
        package: the name of the package.
        subpackages: the names of the top-level modules that each subpackage has received, separated by spaces.
        others: the current path within the package of each other moved module, by its earlier path.
    """

    def __init__(self, package: str, subpackages: Mapping[str, str], others: Mapping[str, str] | None = None) -> None:
        paths = {name: f"{subpackage}.{name}" for subpackage, names in subpackages.items() for name in names.split()}
        self._moved = {f"{package}.{old}": f"{package}.{new}" for old, new in {**paths, **(others or {})}.items()}

    def install(self) -> None:
        """Take precedence over Python's finders, which would load a moved package's submodules a second time."""
        sys.meta_path.insert(0, self)

    def current_name(self, path: str) -> str:
        """Return the dotted path that a module, or a name within it, has now."""
        earlier = next((name for name in self._moved if f"{path}.".startswith(f"{name}.")), None)
        return path.replace(earlier, self._moved[earlier], 1) if earlier else path

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return the specification of an earlier name; None for any other module."""
        current = self.current_name(fullname)
        spec = find_spec(current) if current != fullname else None
        return spec and ModuleSpec(fullname, self, origin=spec.origin)

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module by the moved one."""
        sys.modules[module.__name__] = import_module(self.current_name(module.__name__))

    def get_code(self, fullname: str) -> CodeType:
        """Return the program that ``python -m`` runs."""
        spec: Any = find_spec(self.current_name(fullname))
        return spec.loader.get_code(spec.name)


class _PackageAlias(MovedModules):
    """Finds all modules of a package under a second name."""

    def __init__(self, alias: str, package: str) -> None:
        self._moved = {alias: package}
