"""Finds the mistakes in a run's configuration before it waits in a queue."""

import warnings
from collections.abc import Iterable
from pathlib import Path

from hydra.errors import HydraException
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from lightning_slowmo.runtime.signatures import signature
from recipes.configuration.arguments import check_read
from recipes.configuration.config import check, check_names, instantiated
from recipes.configuration.inventory import Inventory, inventory_of
from recipes.configuration.own_code import own_targets
from recipes.configuration.replaced import DDP
from recipes.configuration.settings import PLACES
from recipes.configuration.simulated import resolved
from recipes.launching.child_processes import release_unless_worker
from recipes.storage.data_files import Writes

ERRORS = (ValueError, ImportError, OSError, HydraException, OmegaConfBaseException)
"""The exceptions with which a mistake in a configuration is reported."""


def checked(config: DictConfig) -> DictConfig:
    """Resolve a composed configuration, and check its keys and types.

    Raises:
        ValueError: with the first mistake.
    """
    check_names(config)
    config = resolved(config)
    release_unless_worker(config)
    check(config)
    check_read(config)
    return config


def check_values(config: DictConfig, metrics: Iterable[str] = ()) -> None:
    """Build the strategy and a built-in model, whose constructors check their values, and look up the metric.

    A custom model is not built, because it may not fit a login node, and neither is a custom data module.

    Args:
        config: a resolved configuration.
        metrics: the metrics that a report asks for. A callback may log them too, so an unknown one is only a warning.
    """
    import torch

    from recipes.training import job, probe

    _check_strategy(config)
    if not config.model._target_.startswith("recipes."):
        return
    data = None if own_targets(config.data) else instantiated(config.data)
    try:
        with torch.device("meta"):
            model = job._build_model(config)
    except Exception as error:
        if own_targets(config.model) or "meta tensor" in str(error):
            return  # this network may only need real tensors
        raise
    logged = getattr(model, "logged_metrics", ())
    if config.metric not in (*logged, probe.EPOCH_LOSS):
        probe.check_logged(config.metric, logged, model, data or instantiated(config.data))
    known = *logged, *getattr(model, "_metrics_of_gossip", ()), probe.EPOCH_LOSS, "train/lr"
    for name in metrics:
        if name not in known and not name.startswith(("sync/", "progress/")):
            warnings.warn(f"The report asks for {name}, but the model logs {', '.join(logged)}.", stacklevel=1)


def _check_strategy(config: DictConfig) -> None:
    """Build the strategy, whose constructor checks its values."""
    strategy = instantiate(config.strategy, _convert_="all")
    if config.strategy._target_ == DDP:  # it passes every unknown argument on to torch, once the workers have started
        from torch.nn.parallel import DistributedDataParallel

        for name in strategy._ddp_kwargs:
            if name not in signature(DistributedDataParallel).parameters:
                raise ValueError(f"strategy.{name} is not known to Lightning's DDPStrategy. Run DDP without it.")


def prepare_data(configs: Iterable[DictConfig]) -> None:
    """Run each distinct data module's ``prepare_data()``, which checks that its data exist and fills its cache."""
    for config in {OmegaConf.to_yaml(config.data): config for config in configs}.values():
        take_inventory(config)


def take_inventory(config: DictConfig) -> Inventory:
    """Prepare a run's data, and return what its data module has found."""
    with Writes(config.data):
        module = instantiated(config.data)
        try:
            module.prepare_data()
        except AttributeError as error:
            if error.obj is not None:  # else it needs self.trainer, with which Lightning calls it again
                raise
            return {}
    return inventory_of(module)


def missing_data(config: DictConfig) -> list[str]:
    """Return the data paths that do not exist and will not be downloaded, as ``key=path``. Nothing is read."""
    if config.data.get("download"):
        return []
    paths = {key: OmegaConf.select(config, key) for key in PLACES}
    return [f"{key}={path}" for key, path in paths.items() if path and not Path(str(path)).expanduser().exists()]
