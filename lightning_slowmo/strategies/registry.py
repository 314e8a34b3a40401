"""Registers the strategies' names with Lightning.

A name's class is imported when the name is used, because this module may run while that class imports Lightning.
"""

from functools import partial
from itertools import product
from pkgutil import resolve_name
from typing import Any

from lightning_slowmo.presets import PRESETS, QUANTIZED, SHARDED_PRESETS, SIMULATED

LAUNCHERS = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}
"""Suffixes of the registered names, and the start method of each, as for ``ddp``."""

DDP_SUFFIXES: dict[str, dict[str, Any]] = {
    "": {},
    "_find_unused_parameters_true": {"find_unused_parameters": True},
    "_find_unused_parameters_false": {"find_unused_parameters": False},
}
"""The suffixes that can follow a launcher's, and the options of DDP that each sets."""


def register_with_trainer(registry: Any, module: str) -> None:
    """Register the names that a Trainer takes, for the classes that a module exports."""
    _register_like_ddp(registry, f"{module}:SlowMoStrategy", f"{module}:QuantizedStrategy")
    for name, settings in QUANTIZED.items():
        _register(registry, f"{name}_fsdp", f"{module}:QuantizedModelParallelStrategy", **settings)
    for name in SHARDED_PRESETS:
        _register(registry, f"{name}_fsdp", f"{module}:SlowMoModelParallelStrategy", algorithm=name)
    for name in SIMULATED:
        _register(registry, f"{name}_simulated", f"{module}:SimulatedStrategy", algorithm=name)


def register_with_fabric(registry: Any) -> None:
    """Register the names that Fabric takes."""
    _register_like_ddp(registry, "lightning_slowmo:SlowMoFabricStrategy", "lightning_slowmo:QuantizedFabricStrategy")
    for name, settings in QUANTIZED.items():
        _register(registry, f"{name}_fsdp", "lightning_slowmo:QuantizedModelParallelFabricStrategy", **settings)


def _register_like_ddp(registry: Any, of_presets: str, quantized: str) -> None:
    """Register each name with ``ddp``'s suffixes, and also with the prefix ``ddp_``, which some libraries expect."""
    for prefix, launcher, suffix in product(("", "ddp_"), LAUNCHERS, DDP_SUFFIXES):
        options = {"start_method": LAUNCHERS[launcher], **DDP_SUFFIXES[suffix]}
        for name, settings in QUANTIZED.items():
            _register(registry, f"{prefix}{name}{launcher}{suffix}", quantized, **settings, **options)
        for name in PRESETS:
            _register(registry, f"{prefix}{name}{launcher}{suffix}", of_presets, algorithm=name, **options)


def _register(registry: Any, name: str, path: str, **arguments: Any) -> None:
    registry.register(name, partial(_build, path), description=path.replace(":", "."), override=True, **arguments)


def _build(path: str, /, **arguments: Any) -> Any:
    return resolve_name(path)(**arguments)
