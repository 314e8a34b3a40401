"""Compares the data of a table's command with those of the run in a folder, at little cost for many runs."""

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from recipes.configuration.composition import compose_run
from recipes.configuration.fingerprint import paths_of
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import CONFIG_DIR
from recipes.storage.data_files import WHOLE_FILES, Listing, listing_of, local_paths
from recipes.storage.other_data import other_data
from recipes.storage.run_folder import newest_resumable

_long_listings: dict[str, Listing | None] = {}


def other_data_of_command(folder: Path, saved: Mapping[str, Any] | None, overrides: Sequence[str]) -> str | None:
    """Return :func:`other_data` for the overrides of a run that has not started."""
    if not saved or not (paths_of(saved["data"]) or any(local_paths(saved["data"]))):
        return None
    may_use_seed = any(word.startswith(CONFIG_DIR) or "${" in word for word in overrides)
    kept = tuple(word for word in overrides if may_use_seed or not word.startswith("seed="))
    return other_data(folder, saved, _composed(kept), newest_resumable, _listed_once_if_long)


def _listed_once_if_long(data: Mapping[str, Any]) -> Listing | None:
    """Return the files of a ``data`` section. A table asks many times for each run, so a long listing is kept."""
    key = repr(list(local_paths(data)))
    if key in _long_listings:
        return _long_listings[key]
    listing = listing_of(data)
    if listing is None or sum(map(len, listing.values())) > WHOLE_FILES:
        _long_listings[key] = listing
    return listing


@cache
def _composed(overrides: tuple[str, ...]) -> Any:
    return OmegaConf.to_container(resolved(compose_run(overrides, Path("any_run_folder"))))
