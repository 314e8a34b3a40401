"""Lets a job be queued whose data exist only on the compute nodes: ``check_data=in_job``."""

import re
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from recipes.configuration.settings import PLACES

ON_NODES = "If the data exist only on the compute nodes, add check_data=in_job."

UNSET = re.compile(r"Environment variable '(\w+)' not found")


def is_checked_in_job(config: DictConfig) -> bool:
    """Return whether a run's data must not be read before its job starts."""
    return config.get("check_data") == "in_job"


def with_placeholders(config: DictConfig) -> DictConfig:
    """Return a configuration with ``$NAME`` for each environment variable that the data need and only a job has.

    Raises:
        ValueError: if such a variable is needed without ``check_data=in_job``, or is all that names the data.
    """
    replaced: list[str] = []
    while (name := _unset_variable(config)) and name not in replaced:
        if not is_checked_in_job(config):
            raise ValueError(f"The data need the environment variable {name}, which is not set. {ON_NODES}")
        config = DictConfig(_substituted(OmegaConf.to_container(config), f"${{oc.env:{name}}}", f"${name}"))
        replaced.append(name)
    for name in replaced:
        for key in PLACES:
            if f"${name}" in Path(OmegaConf.select(config, key) or "").name:
                raise ValueError(
                    f"A run is recognized by the last part of {key}, which must be the same in every job. Put the "
                    f"data into a subfolder, as in ${{oc.env:{name}}}/data."
                )
    return config


def _unset_variable(config: DictConfig) -> str | None:
    try:
        if OmegaConf.is_dict(config.get("data")):
            OmegaConf.to_container(config.data, resolve=True)
    except OmegaConfBaseException as error:  # other causes are reported when the whole configuration is resolved
        return found[1] if (found := UNSET.search(str(error))) else None
    return None


def _substituted(node: Any, old: str, new: str) -> Any:
    if isinstance(node, dict):
        return {key: _substituted(value, old, new) for key, value in node.items()}
    if isinstance(node, list):
        return [_substituted(value, old, new) for value in node]
    return node.replace(old, new) if isinstance(node, str) else node
