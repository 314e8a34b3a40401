"""Lets ``pickle`` find the classes whose modules have moved. Every import of the package runs this, without torch."""

import re
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

PACKAGE = Path(__file__).parents[2]

MOVED = re.compile(
    r"lightning_slowmo\.(algorithm|compressed|des_loc|gossip|iso_loco|outer|progress|qsdp|schedules|sensed|sketched"
    r"|squeezed_adam|workers|engine\.report|compression\.(bins|quantize|sign|sparsify)"
    r"|algorithms\.(base|block_momentum|compressed_gossip|quantized_averaging|ramp|schedules|slow_momentum"
    r"|squeezed_adam)|strategies\.(quantized_hook|_quantized|_quantized\.ddp_hook))"
)
"""The modules in which earlier releases had a public class whose objects users could pickle."""


def find(name: str) -> Any:
    """Return this package's class or function of a name, wherever it is today.

    Raises:
        AttributeError: if there is none.
    """
    if name in (package := import_module(PACKAGE.name)).__all__:
        return getattr(package, name)
    files = [] if name.startswith("__") else sorted(PACKAGE.rglob("*.py"))  # tools probe modules for such names
    for file in files:  # importing them all would need the optional kernels
        if re.search(rf"^(class|def) {re.escape(name)}\b", file.read_text(encoding="utf-8"), re.MULTILINE):
            return getattr(import_module(".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts)), name)
    raise AttributeError(f"This version of lightning-slowmo has no {name}.")


class MovedModules(MetaPathFinder, Loader):
    """Imports each of the :data:`MOVED` modules as an empty one that looks up its names with :func:`find`."""

    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        """Return the specification of a moved module; None for any other."""
        return ModuleSpec(name, self, is_package=True) if MOVED.fullmatch(name) else None

    def exec_module(self, module: ModuleType) -> None:
        """Give a module its lookup."""
        vars(module)["__getattr__"] = find
