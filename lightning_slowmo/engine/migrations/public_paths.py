"""Keeps the modules of configurations and reports out of their pickles, so that a later move breaks no file.

The classes keep their ``__module__``, by which LightningCLI resolves their annotations, and users allow earlier pickles
in torch's safe loader. That loader is allowed to build them from today's pickles, since that runs no code.
"""

import copyreg
import re
from dataclasses import is_dataclass
from functools import partial
from importlib import import_module
from pickle import UnpicklingError
from types import ModuleType
from typing import Any

import wrapt

from lightning_slowmo.engine.migrations.moved_modules import PACKAGE, pickled_object


def _unpickle(name: str, state: dict[str, Any]) -> Any:
    """Return an object of a public dataclass, or a schedule's points. Pickles call this with these arguments."""
    if name == "Points":
        return pickled_object(name)(state)
    kind: Any = pickled_object(name) if name in import_module(PACKAGE.name).__all__ else None
    if not hasattr(kind, "__dataclass_fields__"):
        raise UnpicklingError(f"{name} is no configuration or report of lightning-slowmo.")
    vars(restored := object.__new__(kind)).update(state)
    return restored


_unpickle.__module__ = PACKAGE.name


def _register(name: str, module: ModuleType) -> None:
    if is_dataclass(kind := getattr(module, name)) or name == "Points":
        copyreg.pickle(kind, lambda each: (_unpickle, (name, dict(each) if name == "Points" else vars(each))))
        import_module("torch.serialization").add_safe_globals([_unpickle])


def pickle_by_public_names() -> None:
    """Change the pickles of each public dataclass, once its module is imported."""
    exported = re.findall(r"from (\.[\w.]+) import ([A-Z]\w+)", (PACKAGE / "__init__.pyi").read_text(encoding="utf-8"))
    for module, name in (*exported, (".runtime.schedules", "Points")):
        wrapt.register_post_import_hook(partial(_register, name), PACKAGE.name + module)
