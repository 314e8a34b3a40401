"""Sets up a hyperparameter search from the recipe's ``metric`` and ``mode``."""

import os
import re
from collections.abc import Sequence
from enum import Enum
from typing import Any

from hydra.conf import HydraConf
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.folders import with_home
from recipes.configuration.overrides import _as_typed
from recipes.launching.sweep_grid import is_grid
from recipes.storage.record import mode_of, validation_counterpart
from recipes.storage.trials import with_free_folder

DIRECTIONS: dict[str, dict[str, Any]] = {
    "direction": {"max": "maximize", "min": "minimize"},  # Optuna
    "optim.maximize": {"max": True, "min": False},  # Nevergrad
    "ax_config.experiment.minimize": {"max": False, "min": True},  # Ax
}
"""For each sweeper's direction key below ``hydra.sweeper``, the value that each ``mode`` requires."""


def is_search(hydra: HydraConf) -> bool:
    """Return whether a sweeper such as Optuna's selects hyperparameters by the jobs' results."""
    return hydra.mode == RunMode.MULTIRUN and not is_grid(hydra)


def has_own_space(hydra: HydraConf) -> bool:
    """Return whether a sweeper draws values that are not among the overrides."""
    return any(
        hydra.sweeper.get(key) for key in ("search_space", "custom_search_space", "parametrization", "ax_config")
    )


def has_numbered_folder(hydra: HydraConf) -> bool:
    """Return whether a job's folder contains its number or its id, and so is no other job's."""
    return bool(re.search(r"job\.(num|id)", OmegaConf.to_yaml(hydra.sweep)))


def settings_for(sweep: DictConfig, jobs: Sequence[DictConfig]) -> dict[str, Any]:
    """Return the keys below ``hydra`` that a search needs and the user has not set, given its jobs' configurations."""
    hydra, settings = sweep.hydra, dict[str, Any]()
    if is_grid(hydra):
        return settings
    if isinstance(hydra.sweeper.get("direction"), Enum):  # Optuna's default; a user's value is a string
        modes = {OmegaConf.select(job, "mode", throw_on_resolution_failure=False) for job in jobs}
        mode = modes.pop() if len(modes) == 1 else sweep.get("mode")
        settings["sweeper.direction"] = DIRECTIONS["direction"].get(mode, "minimize")
    given = {each.lstrip("+").partition("=")[0] for each in _as_typed(hydra.overrides.hydra)}
    if hydra.sweeper.get("max_failure_rate") == 0 and "hydra.sweeper.max_failure_rate" not in given:
        settings["sweeper.max_failure_rate"] = 1.0  # a diverging trial must not end the study
    folders: list[Any] = [OmegaConf.to_container(job.hydra.sweep) for job in jobs]
    is_continued = hydra.sweeper.get("storage") or os.path.exists(with_home(str(hydra.sweep.dir)))
    subfolders = {each["subdir"] for each in folders}
    if len(subfolders) == 1 and (is_continued or not has_numbered_folder(jobs[0].hydra)):
        settings["sweep.subdir"] = with_free_folder(subfolders.pop())
    return settings


def check_choice(config: DictConfig, hydra: HydraConf, direction: str | None = None) -> None:
    """Check that a search optimizes a validation metric, in the direction that ``mode`` gives.

    Args:
        config: a job's configuration.
        hydra: its ``hydra`` section.
        direction: the value that will replace ``hydra.sweeper.direction``, if any.

    Raises:
        ValueError: with the overrides that correct it.
    """
    if not is_search(hydra):
        return
    if config.metric.startswith("test") or config.data.get("held_out") == 0:
        held_out = " data.held_out=0.1" if "held_out" in config.data else ""
        raise ValueError(
            f"hydra/sweeper={hydra.runtime.choices['hydra/sweeper']} would select hyperparameters on test data "
            f"(metric={config.metric}). Set metric={validation_counterpart(config.metric)}{held_out}."
        )
    if (mode := mode_of(config.metric)) not in (None, config.mode):
        raise ValueError(f"The search would {config.mode}imize metric={config.metric}. Set mode={mode}.")
    for key, required in DIRECTIONS.items():
        value = direction if direction and key == "direction" else OmegaConf.select(hydra.sweeper, key)
        value = value.name if isinstance(value, Enum) else value
        if value is not None and value != required.get(config.mode, value):
            raise ValueError(
                f"hydra.sweeper.{key}={value} contradicts mode={config.mode} of metric={config.metric}, so the search "
                f"would report its worst trial. Set hydra.sweeper.{key}={required[config.mode]}, or change mode."
            )
