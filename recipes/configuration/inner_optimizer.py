"""Replaces an experiment's optimizer by Muon: with ``optimizer=muon``, and with ``strategy=muloco``, which needs it.

Hydra would merge the experiment's learning rate, which is meant for another optimizer, into Muon's settings. It also
lets an experiment's choice of the optimizer win over a strategy's.
"""

from copy import deepcopy
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from recipes.configuration.arguments import set_by_user
from recipes.configuration.search_path import CONF, config_options

MUON = "recipes.training.muon.Muon"


def with_muon(config: DictConfig) -> DictConfig:
    """Return a configuration with Muon's defaults and the user's own settings of it, if the run trains with Muon.

    Args:
        config: the configuration as Hydra composes it; it is not modified.
    """
    if not _takes_defaults_of_muon(config):
        return config
    optimizer: Any = OmegaConf.to_container(OmegaConf.load(CONF / "optimizer" / "muon.yaml"))
    composed: Any = OmegaConf.to_container(config.optimizer)
    own = {key.split(".")[1] for key in set_by_user(config.run) if key.startswith("optimizer.")}
    config = deepcopy(config)
    with open_dict(config):
        config.optimizer = optimizer | {name: value for name, value in composed.items() if name in own}
    return config


def _takes_defaults_of_muon(config: DictConfig) -> bool:
    """Return whether the run trains with Muon, and no file of the user's project defines its optimizer."""
    run, folder = config.run, config_options(config.run.get("options", ()))[0]
    has_own_files = "optimizer" in run.get("project_keys", ()) or (folder and Path(folder, "optimizer").is_dir())
    if has_own_files or not config.get("optimizer"):
        return False
    if config.optimizer.get("_target_") == MUON:
        return "optimizer=muon" in run.get("overrides", ())
    if run.get("strategy") != "muloco" or {"optimizer", "optimizer._target_"}.intersection(set_by_user(run)):
        return False
    return str(config.model.get("_target_")).startswith("recipes.")  # the user's module may build its own optimizer
