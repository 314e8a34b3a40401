"""Lets ``pickle`` find the classes whose modules have moved. Every import of the package runs this, without torch."""

from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

PACKAGE = Path(__file__).parents[2]

MOVED = {
    "algorithm": "AllReduce",
    "algorithms.base": "SyncReport",
    "algorithms.block_momentum": "BMUF",
    "algorithms.compressed_gossip": "SQuARM Threshold",
    "algorithms.quantized_averaging": "QPRSGD",
    "algorithms.ramp": "Ramp",
    "algorithms.schedules": "Points PostLocal QSR Ramp Stages",
    "algorithms.slow_momentum": "SlowMo",
    "algorithms.squeezed_adam": "APMSqueeze",
    "compressed": "QPRSGD SparseLoCo SQuARM Threshold",
    "compression.bins": "Bins",
    "compression.quantize": "Cast Identity QSGD",
    "compression.sign": "Sign",
    "compression.sparsify": "ChunkedTopK RandomK SignTopK TopK",
    "des_loc": "DESLOC",
    "engine.report": "SyncReport",
    "gossip": "Gossip NoLoCo",
    "iso_loco": "IsoLoCo",
    "outer": "BMUF DiLoCo LocalSGD SlowMo",
    "progress": "ElasticSampler",
    "qsdp": "QSDP",
    "schedules": "Points PostLocal QSR Ramp Stages",
    "sensed": "SensedSGD",
    "sketched": "SketchedSGD",
    "squeezed_adam": "APMSqueeze",
    "strategies._quantized": "",
    "strategies._quantized.ddp_hook": "QuantizedHook quantized_all_reduce",
    "strategies.quantized_hook": "QuantizedHook quantized_all_reduce",
    "workers": "SyncError Workers",
}
"""The modules of earlier releases, each with the names that users' pickles have from it."""

UNEXPORTED = {"Points": ".runtime.schedules", "quantized_all_reduce": ".quantized.ddp_hook"}
"""Today's module of each such name that the package does not export."""


def pickled_object(name: str) -> Any:
    """Return the class or function of an exported name, or of one in :data:`UNEXPORTED`."""
    return getattr(import_module(PACKAGE.name + UNEXPORTED.get(name, "")), name)


def _pickled_names(module: str) -> list[str] | None:
    """Return the names of a moved module; None for any other."""
    package, _, path = module.partition(".")
    return MOVED[path].split() if package == PACKAGE.name and path in MOVED else None


def _look_up(module: str, name: str) -> Any:
    if name not in (_pickled_names(module) or ()):
        raise AttributeError(f"{module} exists only for the pickles of earlier releases, and has no {name}.")
    return pickled_object(name)


class MovedModules(MetaPathFinder, Loader):
    """Imports each of the :data:`MOVED` modules as one that has only its pickled names."""

    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        """Return the specification of a moved module; None for any other."""
        return None if _pickled_names(name) is None else ModuleSpec(name, self, is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        """Give a module its lookup."""
        vars(module)["__getattr__"] = partial(_look_up, module.__name__)
