"""Finds out whether the run in a folder has trained on other data than a command names.

Settings keep only the last component of a path, so that a moved copy stays the same data. Where the whole paths differ,
the content decides. Data that cannot be read here count as the same.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from recipes.configuration._fingerprint import are_different, data_identity, paths_of
from recipes.configuration.composition import compose_run
from recipes.configuration.config import instantiated
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import CONFIG_DIR
from recipes.storage.record import Record


def other_data(folder: Path, saved: Mapping[str, Any], config: Mapping[str, Any]) -> str | None:
    """Return how the data of a folder's run differ from those of a configuration; None if they count as the same.

    The fingerprint of a custom data module is only a guess, since the module may write into its folder. So it never
    keeps an interrupted run from resuming, and is ignored if the same command had a scratch folder that is gone.

    Args:
        folder: the run's folder.
        saved: the resolved configuration that is saved there.
        config: a resolved configuration with the same settings.
    """
    if _places(saved) == _places(config):
        return None
    data = config["data"]
    had, wanted = paths_of(saved["data"]), paths_of(data)
    try:
        record = Record.read(folder)
    except (OSError, ValueError):
        record = None
    recorded = record.data_fingerprint if record else None
    if _is_built_in(data):
        known = [recorded or _fingerprint_at(had, data)]
    elif record is None or (_typed(saved) == _typed(config) and not _exist(had)):
        return None
    else:
        known = [recorded, _fingerprint_at(had, data)]  # the files may have been rewritten before they were copied
    known = [each for each in known if each]
    if not known or not all(are_different(each, _fingerprint_at(wanted, data)) for each in known):
        return None
    has, wants = (", ".join(f"{key}={path}" for key, path in paths.items()) for paths in (had, wanted))
    return f"{folder} has a run with {has}; this command has {wants}, whose content differs."


def other_data_of_command(folder: Path, saved: Mapping[str, Any] | None, overrides: Sequence[str]) -> str | None:
    """Return :func:`other_data` for the overrides of a run that has not started."""
    if not saved or not paths_of(saved.get("data") or {}):
        return None
    may_use_seed = any(word.startswith(CONFIG_DIR) or "${" in word for word in overrides)
    kept = tuple(word for word in overrides if may_use_seed or not word.startswith("seed="))
    return other_data(folder, saved, _composed(kept))


@cache
def _composed(overrides: tuple[str, ...]) -> Any:
    return OmegaConf.to_container(resolved(compose_run(overrides, Path("any_run_folder"))))


def _places(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the paths of the data in one spelling, in which a run's own folder has no name."""
    folder = os.path.abspath(config["run"]["folder"]) + os.sep
    paths = paths_of(config.get("data") or {})
    return {key: (os.path.abspath(os.path.expanduser(paths[key])) + os.sep).removeprefix(folder) for key in paths}


def _typed(config: Mapping[str, Any]) -> list[str]:
    """Return the overrides of a run, without the seed."""
    return [word for word in config["run"]["overrides"] if not word.startswith(("seed=", "hydra."))]


def _is_built_in(data: Mapping[str, Any]) -> bool:
    return str(data.get("_target_")).startswith("recipes.")


def _exist(paths: Mapping[str, str]) -> bool:
    """Return whether there are data at all paths. An empty folder is yet to be filled."""
    places = [Path(os.path.expanduser(path)) for path in paths.values()]
    try:
        return bool(places) and all(place.is_file() or any(place.iterdir()) for place in places)
    except OSError:
        return False


def _fingerprint_at(paths: Mapping[str, str], data: Mapping[str, Any]) -> str | None:
    """Return the fingerprint of a ``data`` section with these paths; None if the data cannot be read."""
    if not _exist(paths):
        return None
    section = {key: False if key == "download" else value for key, value in data.items() if key != "seed"}
    section |= {key.removeprefix("data."): path for key, path in paths.items()}
    files = [os.stat(os.path.expanduser(path)) for path in paths.values()]
    return _read(json.dumps(section, default=str), tuple((file.st_ino, file.st_mtime_ns) for file in files))


@cache
def _read(section: str, version: object) -> str | None:
    """Hash data once for all runs of a table or a sweep, and again if they have another version."""
    data = json.loads(section)
    try:
        module = instantiated(DictConfig(data)) if _is_built_in(data) else None  # a user's code is not run
        return data_identity(data, module)["data_fingerprint"]
    except (OSError, ValueError, ImportError, HydraException):
        return None
