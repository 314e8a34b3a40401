"""Replaces an experiment's strategy: by ``strategy=`` on the command line, and by DDP in the all-reduce baselines.

Hydra merges an experiment's settings into whichever strategy is selected, also into one that does not have them.
"""

import warnings
from copy import deepcopy
from typing import Any

from omegaconf import DictConfig, open_dict

from recipes.configuration.config import check
from recipes.configuration.environment import with_expressions
from recipes.configuration.tables import compose_train

DDP = "lightning.pytorch.strategies.DDPStrategy"

NOT_OF_DDP = (
    *("algorithm", "on_nonfinite", "processes_per_worker", "offload_slow_state"),
    *("log_syncs", "sync_timeout", "local_metrics", "equal_streams", "ddp_kwargs", "save_worker_state"),
)
"""Options of this package's strategy that Lightning's does not take."""

FORM_OF_OSGP = {"osgp": ("overlap", "order"), "slowmo_osgp": ("base",)}
"""The algorithm settings with which an experiment selects a form of OSGP. They would turn any other gossip into it."""


def with_replaced_strategy(config: DictConfig) -> DictConfig:
    """Return a configuration without the experiment's algorithm settings, unless the selected strategy has them all.

    Args:
        config: the configuration as Hydra composes it; it is not modified.

    Raises:
        hydra.errors.HydraException: if the command line overrides a setting that only the replaced strategy has.
    """
    run = config.run
    if not run.get("experiment") or not any(word.startswith("strategy=") for word in run.overrides):
        return config
    options = list(run.get("options", ()))
    replaced = compose_train([*options, f"experiment={run.experiment}"]).hydra.runtime.choices.strategy
    if replaced == run.strategy:
        return config
    words = with_expressions(run.overrides)
    own = [word for word in words if word.lstrip("+~").rpartition("=")[0].split("@")[-1].startswith("strategy")]
    strategy = compose_train([*options, *own]).strategy
    config = deepcopy(config)
    with open_dict(config):
        for key in FORM_OF_OSGP.get(replaced, ()):
            config.strategy.algorithm.pop(key, None)
            if key in strategy.get("algorithm", ()):
                config.strategy.algorithm[key] = strategy.algorithm[key]
    is_baseline = run.strategy == "allreduce"  # which takes a compressor only from the command line
    if config.strategy.keys() <= strategy.keys() and not is_baseline:
        try:
            check(config, ["strategy"])
        except ValueError:
            pass
        else:
            return config
    with open_dict(config):
        for key in set(config.strategy.keys()) - set(strategy.keys()):
            del config.strategy[key]
        if "algorithm" in strategy:
            config.strategy.algorithm = strategy.algorithm
    return config


def use_ddp_for_baseline(config: dict[str, Any]) -> None:
    """Replace the strategy by Lightning's DDP if ``strategy.use_ddp`` is set and the workers are real processes.

    ``AllReduce`` computes the same update, but only after the backward pass, which would inflate every speed-up over
    the baseline. A ``strategy=`` on the command line takes precedence.

    Args:
        config: the configuration without interpolations; it is modified in place.
    """
    strategy = config["strategy"]
    selected = any(word.startswith("strategy=") for word in config["run"].get("overrides", ()))
    if not strategy.pop("use_ddp", False) or selected or config["trainer"].get("workers") is not None:
        return
    algorithm = strategy.get("algorithm") or {}  # a derived experiment may have its own
    if algorithm.get("_target_") != "lightning_slowmo.AllReduce" or algorithm.get("compressor"):
        return
    if config["model"].get("capture") or strategy["on_nonfinite"] != "raise":
        warnings.warn(
            "DDP supports neither model.capture nor strategy.on_nonfinite, so this baseline all-reduces after the "
            "backward pass and its step time is too high. Remove the option to compare times.",
            stacklevel=1,
        )
        return
    kept = {key: value for key, value in strategy.items() if key not in NOT_OF_DDP}
    config["strategy"] = kept | (strategy.get("ddp_kwargs") or {}) | {"_target_": DDP}
    config["run"]["strategy"] = "ddp"
