"""Composes the configuration and the settings of a run that has not started."""

import re
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from recipes.configuration.launch_paths import anchor_paths
from recipes.configuration.node_data import with_placeholders
from recipes.configuration.overrides import _with_absolute_interpolations, override
from recipes.configuration.settings import settings
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import CONFIG_DIR, compose_train

HYDRA_KEY = re.compile(r"\$\{hydra:\s*([\w./@]+)\s*\}")


def compose_run(overrides: Sequence[str], folder: Path) -> DictConfig:
    """Return a run's configuration as ``slowmo-train`` would compose it, with ``${hydra:...}`` filled in."""
    return _without_hydra(compose_with_hydra(overrides, folder), overrides)


def _without_hydra(config: DictConfig, overrides: Sequence[str]) -> DictConfig:
    """Return the result of :func:`compose_run`, given that of :func:`compose_with_hydra`."""
    plain: Any = OmegaConf.to_container(config)
    del plain["hydra"]
    plain["run"]["overrides"] = _with_absolute_interpolations(config.hydra.overrides.task)
    plain = _fill_in_hydra(plain, config.hydra)
    plain["run"]["options"] = [each for each in overrides if each.startswith("--")]
    result = with_placeholders(DictConfig(plain))
    anchor_paths(result, config.hydra)
    OmegaConf.set_struct(result, True)
    OmegaConf.set_struct(result.run, False)
    return result


def compose_with_hydra(overrides: Sequence[str], folder: Path) -> DictConfig:
    """Return a run's configuration with the ``hydra`` section that it has while it runs."""
    config = compose_train([*overrides, override("hydra.run.dir", folder), "hydra.mode=RUN"])
    config.hydra.runtime.output_dir = str(folder.absolute())
    return config


def _fill_in_hydra(node: Any, hydra: DictConfig) -> Any:
    """Resolve ``${hydra:...}`` in plain values, and keep the other interpolations, which the checks read."""
    if isinstance(node, dict):
        return {key: _fill_in_hydra(value, hydra) for key, value in node.items()}
    if isinstance(node, list):
        return [_fill_in_hydra(value, hydra) for value in node]
    if not isinstance(node, str):
        return node
    if whole := HYDRA_KEY.fullmatch(node):
        return OmegaConf.select(hydra, whole[1])
    return HYDRA_KEY.sub(lambda found: str(OmegaConf.select(hydra, found[1])), node)


def settings_of(overrides: Iterable[str]) -> dict[str, Any]:
    """Return the settings that the record of a run with these overrides will have."""
    words = tuple(overrides)
    if any(word.startswith(CONFIG_DIR) for word in words):  # custom settings may interpolate the seed
        return _settings_of(words)
    return _settings_of(tuple(word for word in words if not word.startswith("seed=")))


@cache
def _settings_of(overrides: tuple[str, ...]) -> dict[str, Any]:
    folder = Path("any_run_folder")  # no other path may start with it, as settings omit it
    config: Any = OmegaConf.to_container(resolved(compose_run(overrides, folder)))
    return settings(config)
