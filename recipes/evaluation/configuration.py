"""Composes the configuration of an evaluation from a run's folder and the user's overrides."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from hydra import compose, initialize
from hydra.core.config_store import ConfigStore
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.composition import compose_run
from recipes.configuration.config import check
from recipes.configuration.hydra_versions import REPLACE, VERSION_BASE
from recipes.configuration.launch_paths import DATA_KEYS
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import CONFIG_DIR, _without_running_hydra
from recipes.configuration.targets import check_interpolations, check_targets, leaves
from recipes.report.origin import launch_folder
from recipes.storage.migrations.folders import unresolved_config
from recipes.storage.run_files import reading
from recipes.storage.run_folder import saved_config
from recipes.storage.weights import run_of

GROUPS = ("data", "model", "optimizer", "schedule")
"""Config groups that an evaluation builds. The modules take an optimizer and a schedule, but do not use them here."""


def configuration(path: Path, overrides: Sequence[str], trust_code: bool = False) -> DictConfig:
    """Return the configuration of a run, reduced to what evaluation uses and with overrides applied.

    Args:
        path: the run's folder, or a checkpoint.
        overrides: config overrides, and perhaps ``--config-dir=FOLDER``.
        trust_code: whether the run's folder may name any code, and not only that of
            :mod:`recipes.configuration.targets`.

    Raises:
        ValueError: if no configuration is found and the overrides name none, the folder names code that is not trusted,
            or an override has the wrong type.
        hydra.errors.HydraException: if an override names an unknown key.
    """
    choices = [each for each in overrides if each.partition("=")[0] in ("experiment", *GROUPS)]
    options = [each for each in overrides if each.startswith(CONFIG_DIR)]
    values = [each for each in overrides if each not in (*choices, *options)]
    chosen, folder = {each.partition("=")[0] for each in choices}, run_of(path)
    saved = _saved(folder, trust_code) if folder and "experiment" not in chosen else None
    if folder is None or saved is None:
        if not chosen & {"experiment", "model"}:
            raise ValueError(
                f"{path} is not inside a run's folder, so its model is unknown. Add the experiment=NAME (or "
                "model=NAME data=NAME) and the overrides that it was trained with."
            )
        return _checked(_overridden(_reduced(_composed([*options, *choices])), values))

    with reading(folder):
        node = _reduced(saved)
    if not trust_code:
        node["logger"] = None  # only other modules than the recipes' use their loggers
        check_interpolations({key: value for key, value in node.items() if key not in chosen})
    if "data" not in chosen:
        node["data"] = _with_paths_from(launch_folder(folder), node["data"])
    own = _composed([*options, *choices, f"seed={node['seed']}"]) if choices else {}
    own = {group: own[group] for group in chosen}
    config = _overridden(node | own, values)
    if not trust_code:
        plain: Any = OmegaConf.to_container(config)
        check_targets({key: value for key, value in plain.items() if key not in own}, _typed(values))
    return _checked(config)


def _saved(folder: Path, trust_code: bool) -> dict[str, Any] | None:
    """Return the configuration in a run's folder."""
    if config := saved_config(folder):
        return config
    if (unresolved := unresolved_config(folder)) is None:
        return None
    if not trust_code:
        check_interpolations(unresolved, allowed=())
    return OmegaConf.to_container(resolved(DictConfig(unresolved)))  # type: ignore[return-value]


def _composed(overrides: Sequence[str]) -> Any:
    return OmegaConf.to_container(resolved(compose_run(overrides, Path())))


def _reduced(config: dict[str, Any]) -> dict[str, Any]:
    """Return the parts of a run's configuration that an evaluation uses."""
    trainer = {"accelerator": "auto", "precision": config["trainer"].get("precision"), "enable_progress_bar": True}
    trainer |= {"limit_val_batches": None, "limit_test_batches": None}
    trainer["inference_mode"] = config["trainer"].get("inference_mode", True)
    return {key: config[key] for key in (*GROUPS, "seed")} | {"trainer": trainer, "logger": config.get("logger")}


def _with_paths_from(launch: str, data: dict[str, Any]) -> Any:
    """Return a ``data`` section whose relative paths lead to what they did in the folder where the run was started.

    A path that leads nowhere from there, as after the project has moved, stays relative.
    """
    config = DictConfig({"data": data})
    for key, path in leaves(data, "data"):
        if launch and key in DATA_KEYS and isinstance(path, str) and os.path.exists(os.path.join(launch, path)):
            OmegaConf.update(config, key, os.path.join(launch, path))
    return OmegaConf.to_container(config.data)


def _overridden(node: dict[str, Any], overrides: Sequence[str]) -> DictConfig:
    """Return plain values with Hydra's overrides applied."""
    ConfigStore.instance().store("evaluated_run", node, **REPLACE)
    with _without_running_hydra(), initialize(config_path=None, **VERSION_BASE):
        return compose("evaluated_run", list(overrides))


def _typed(overrides: Sequence[str]) -> Collection[tuple[str, Any]]:
    """Return the dotted keys and the values that overrides set."""
    parsed = OverridesParser.create().parse_overrides(list(overrides))
    return [leaf for each in parsed for leaf in leaves(each.value(), each.key_or_group)]


def _checked(config: DictConfig) -> DictConfig:
    """Resolve a configuration, and check its arguments' names and types, which imports its targets."""
    OmegaConf.resolve(config)
    check(config, [group for group in GROUPS if config[group] is not None])
    return config
