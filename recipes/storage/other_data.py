"""Finds out whether the run in a folder has trained on other data than a command names.

Settings keep only the last component of ``data.root`` and ``data.path``, so that a moved copy stays the same data. The
content decides, under the same path as under another. Data that cannot be read here count as the same.
"""

import json
import os
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from hydra.errors import HydraException
from omegaconf import DictConfig

from recipes.configuration.config import instantiated
from recipes.configuration.fingerprint import are_different, data_identity, is_built_in, paths_of
from recipes.storage.data_files import Listing, Signatures, are_edited, listing_of, local_paths, signatures_of
from recipes.storage.record import FILE, Record

IDENTITY = "data_identity"
"""Checkpoint key of the fields of a run's record that identify its data."""

Lister = Callable[[Mapping[str, Any]], Listing | None]

Finder = Callable[[Path, bool], Path | None]


def other_data(
    folder: Path, saved: Mapping[str, Any], config: Mapping[str, Any], newest: Finder, listed: Lister = listing_of
) -> str | None:
    """Return how the data of a folder's run differ from those of a configuration; None if they count as the same.

    Args:
        folder: the run's folder.
        saved: the resolved configuration that is saved there.
        config: a resolved configuration with the same settings.
        newest: :func:`recipes.storage.run_folder.newest_resumable`.
        listed: the function that lists the files of a ``data`` section.
    """
    paths = [path for _, path in local_paths(config["data"])]
    if not paths:
        return None
    had = _trained_on(folder, newest, config.get("weights_only", True))
    is_edited = _has_other_files(had.get("data_files"), saved, config, listed)
    if not is_edited and not _has_other_fingerprint(folder, had, saved, config, listed):
        return None
    if _places(saved) == _places(config):
        return f"{folder} has a run on other data: the content of {' or '.join(paths[:3])} has changed since."
    given = paths_of(saved["data"]), paths_of(config["data"])
    has, wants = (", ".join(f"{key}={path}" for key, path in each.items()) for each in given)
    return f"{folder} has a run with {has}; this command has {wants}, whose content differs."


def _trained_on(folder: Path, newest: Finder, weights_only: bool) -> Mapping[str, Any]:
    """Return what a run's record, or else its newest checkpoint, states about its data; nothing if neither can."""
    with suppress(OSError, ValueError):  # whoever needs the damaged file reports it
        if (folder / FILE).is_file():
            return vars(Record.read(folder))
        if path := newest(folder, weights_only):
            from recipes.storage import checkpoints  # imports torch

            return checkpoints.load(path, False, weights_only).get(IDENTITY) or {}
    return {}


def _has_other_files(
    recorded: Signatures | None, saved: Mapping[str, Any], config: Mapping[str, Any], listed: Lister
) -> bool:
    """Return whether the signatures of the files prove other data."""
    now = signatures_of(listed(config["data"])) if recorded else None
    if not are_edited(recorded, now):
        return False
    # What a module has written is only known at the path where it did, so a copy is also compared with its original.
    original = signatures_of(listed(saved["data"])) if _places(saved) != _places(config) else None
    return not original or are_edited(recorded, original) or are_edited(original, now)


def _has_other_fingerprint(
    folder: Path, had: Mapping[str, Any], saved: Mapping[str, Any], config: Mapping[str, Any], listed: Lister
) -> bool:
    """Return whether the fingerprints prove other data.

    That of a custom data module includes what the module writes. So it only counts for a finished run and another
    path, unless that is the same command's new scratch folder.
    """
    data, recorded = config["data"], had.get("data_fingerprint")

    def at(section: Mapping[str, Any]) -> str | None:
        return _fingerprint_at(paths_of(section), data, listed)

    has_moved = _places(saved) != _places(config)
    if is_built_in(data):
        known = recorded or (at(saved["data"]) if has_moved else None)
        return bool(known) and are_different(known, at(data))
    if not (folder / FILE).is_file():
        return False
    if not has_moved:
        if recorded and not had.get("data_files") and are_different(recorded, at(data)):
            warnings.warn(
                f"The files in {' and '.join(paths_of(data).values())} have changed since some finished runs, which "
                "have not recorded whether the data module writes there. If you have edited the data, use another "
                "output folder.",
                stacklevel=1,
            )
        return False
    if _typed(saved) == _typed(config) and not _exist(paths_of(saved["data"])):
        return False
    versions = [each for each in (recorded, at(saved["data"])) if each]  # it may have been rewritten before the copy
    return bool(versions) and all(are_different(each, at(data)) for each in versions)


def _places(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the paths of the data in one spelling, in which a run's own folder has no name."""
    folder = os.path.abspath(config["run"]["folder"]) + os.sep
    paths = paths_of(config.get("data") or {})
    return {key: (os.path.abspath(os.path.expanduser(paths[key])) + os.sep).removeprefix(folder) for key in paths}


def _typed(config: Mapping[str, Any]) -> list[str]:
    """Return the overrides of a run, without the seed."""
    return [word for word in config["run"]["overrides"] if not word.startswith(("seed=", "hydra."))]


def _exist(paths: Mapping[str, str]) -> bool:
    """Return whether there are data at all paths. An empty folder is yet to be filled."""
    places = [Path(os.path.expanduser(path)) for path in paths.values()]
    try:
        return bool(places) and all(place.is_file() or any(place.iterdir()) for place in places)
    except OSError:
        return False


def _fingerprint_at(paths: Mapping[str, str], data: Mapping[str, Any], listed: Lister) -> str | None:
    """Return the fingerprint of a ``data`` section with these paths; None if the data cannot be read."""
    if not _exist(paths):
        return None
    section = {key: False if key == "download" else value for key, value in data.items() if key != "seed"}
    section |= {key.removeprefix("data."): path for key, path in paths.items()}
    version = hash(tuple(map(tuple, (listed(section) or {}).values())))
    return _read(json.dumps(section, default=str), version)


@cache
def _read(section: str, version: object) -> str | None:
    """Hash data once for all runs of a table or a sweep, and again if they have another version."""
    data = json.loads(section)
    try:
        module = instantiated(DictConfig(data)) if is_built_in(data) else None  # a user's code is not run
        return data_identity(data, module)["data_fingerprint"]
    except OSError, ValueError, ImportError, HydraException:
        return None
