"""Lets ``strategy=`` on the command line replace the strategy of any experiment.

Hydra merges an experiment's settings into whichever strategy is selected, also into one that does not have them.
"""

from __future__ import annotations

from copy import deepcopy

from omegaconf import DictConfig, open_dict

from recipes.config import check
from recipes.reproduce.tables import compose_train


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
    if compose_train([*options, f"experiment={run.experiment}"]).hydra.runtime.choices.strategy == run.strategy:
        return config
    own = [word for word in run.overrides if word.lstrip("+~").rpartition("=")[0].split("@")[-1].startswith("strategy")]
    strategy = compose_train([*options, *own]).strategy
    if config.strategy.keys() <= strategy.keys():
        try:
            check(config, ["strategy"])
        except ValueError:
            pass
        else:
            return config
    config = deepcopy(config)
    with open_dict(config):
        for key in set(config.strategy.keys()) - set(strategy.keys()):
            del config.strategy[key]
        if "algorithm" in strategy:
            config.strategy.algorithm = strategy.algorithm
    return config
