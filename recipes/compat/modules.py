"""Keeps the top-level modules of 0.7 importable, for programs, pickles and ``_target_``s, without loading them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_PACKAGES = {
    "configuration": "arguments config hydra_context machines overrides paper preflight project replaced "
    "search_path simulated",
    "launching": "processes requeue slurm slurm_sweeps sweeps",
    "storage": "cache checkpoint_io checkpoints lines lock record run_folder safe_loading",
    "tracking": "loggers logs wandb_runs",
    "training": "callbacks job metrics packages pl probe resume schedules trainer world_size",
    "compat": "earlier",
}

_MOVED = {
    f"recipes.{name}": f"recipes.{package}.{name}" for package, names in _PACKAGES.items() for name in names.split()
}


def current_target(path: str) -> str:
    """Return the path of a class or function, in the module that defines it now."""
    module, _, name = path.rpartition(".")
    return f"{_MOVED[module]}.{name}" if module in _MOVED else path


class _Finder(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in _MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_MOVED[module.__name__])


sys.meta_path.append(_Finder())
