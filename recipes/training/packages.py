"""Builds a Trainer's parts from the Lightning package that the module uses; the two packages cannot be mixed."""

import re
import sys
from importlib import import_module
from types import ModuleType
from typing import Any

import lightning.pytorch
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.config import instantiated

STANDALONE = "pytorch_lightning"

STANDALONE_STRATEGIES = {
    "SlowMoStrategy": "lightning_slowmo.pl.SlowMoStrategy",
    "QuantizedStrategy": "lightning_slowmo.pl.QuantizedStrategy",
    "SimulatedStrategy": "recipes.training.pl.SimulatedStrategy",
}


def package_of(module: Any) -> ModuleType:
    """Return the package of a LightningModule or DataModule: ``lightning.pytorch`` or ``pytorch_lightning``."""
    is_standalone = any(base.__module__.startswith(f"{STANDALONE}.") for base in type(module).__mro__)
    return sys.modules[STANDALONE] if is_standalone else lightning.pytorch


def check_same_package(model: Any, data: Any) -> None:
    """Raise a ValueError if the model and the data module are of different packages."""
    if package_of(model) is not package_of(data):
        raise ValueError(
            f"{type(model).__name__} is of {package_of(model).__name__} and {type(data).__name__} is of "
            f"{package_of(data).__name__}, which cannot be mixed. Import both base classes from one package."
        )


def instantiated_in(package: ModuleType, node: DictConfig, **overrides: Any) -> Any:
    """Build a Trainer, strategy, logger or callback, with Lightning's classes taken from a package.

    Raises:
        ValueError: if a strategy does not exist for the package.
    """
    target = node._target_
    if package.__name__ == STANDALONE:
        name = target.rpartition(".")[2]
        if target.startswith("lightning_slowmo.") and name.endswith("Strategy"):
            if name not in STANDALONE_STRATEGIES:
                raise ValueError(
                    f"{name} does not support {STANDALONE}. Import the module's base class from lightning."
                )
            target = STANDALONE_STRATEGIES[name]
        target = re.sub(r"^lightning(\.pytorch)?\.", f"{STANDALONE}.", target)
    return instantiated(DictConfig(OmegaConf.merge(node, {"_target_": target})), **overrides)


def local_environment(package: ModuleType) -> Any:
    """Return the plugin with which a Trainer ignores the variables of SLURM and torchrun."""
    return import_module(f"{package.__name__}.plugins.environments").LightningEnvironment()


def adopt_callbacks(package: ModuleType, callbacks: list[Any]) -> list[Any]:
    """Return callbacks after making the recipes' own ones instances of a package's ``Callback``."""
    for callback in callbacks:
        kind = type(callback)
        if kind.__module__.startswith("recipes.") and not isinstance(callback, package.Callback):
            from recipes.training.pl import Callback

            callback.__class__ = type(kind.__name__, (kind, Callback), {})
    return callbacks
