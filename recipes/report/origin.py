"""Reads what Hydra has saved beside a run about the command that started it."""

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from recipes.configuration.credentials import masked_words
from recipes.storage.migrations.folders import UNRESOLVED
from recipes.storage.record import Record
from recipes.storage.run_files import REFERENCE, read_unresolved, read_yaml

SEARCH_RESULTS = "optimization_results.yaml"
"""The file that Hydra's Optuna, Ax and Nevergrad sweepers write beside their trials when a search ends."""


@dataclass(frozen=True)
class Origin:
    """How a run was started, as far as its folder tells.

    Attributes:
        is_trial: whether a sweeper such as Optuna's has chosen its settings.
        spelled: its data paths by config key, with the seed, environment variables and Hydra's values not filled in.
        cwd: the folder in which its command was typed.
    """

    is_trial: bool = False
    spelled: tuple[tuple[str, str], ...] = ()
    cwd: str = ""


def origin_of(folder: Path, record: Record) -> Origin:
    """Return the origin of the run in a folder. Hydra's files may be missing, as under ``hydra.output_subdir=null``."""
    hydra = _read(folder / ".hydra" / "hydra.yaml")
    if sweeper := _at(hydra, "hydra.sweeper._target_"):
        is_trial = _at(hydra, "hydra.mode") == "MULTIRUN" and not str(sweeper).endswith(".BasicSweeper")
    else:
        is_trial = os.path.isfile(folder.parent / SEARCH_RESULTS)
    cwd = _cwd(hydra)
    # Hydra overwrites its files for each command in the folder, also for one that skips the run or fails.
    literal = {word for word in masked_words(_at(hydra, "hydra.overrides.task") or ()) if "${" not in word}
    if not record.data_paths or not literal.issubset(record.overrides):
        return Origin(is_trial, cwd=cwd)
    config = read_unresolved(path) if (path := folder / UNRESOLVED).exists() else None
    spelled = tuple((key, _spelled(config, f"${{{key}}}")) for key in record.data_paths) if config else ()
    return Origin(is_trial, spelled, cwd)


def launch_folder(folder: Path) -> str:
    """Return the folder in which a run's command was typed; an empty string if it is unknown."""
    return _cwd(_read(folder / ".hydra" / "hydra.yaml"))


def _cwd(hydra: Any) -> str:
    return str(_at(hydra, "hydra.runtime.cwd") or "")


def _spelled(config: Any, text: str, depth: int = 10) -> str:
    """Return a text with the values of the config keys that it refers to, except that of the seed."""

    def value(reference: re.Match[str]) -> str:
        found = None if reference[1] == "seed" or not depth else _at(config, reference[1])
        return reference[0] if found is None else _spelled(config, str(found), depth - 1)

    return REFERENCE.sub(value, text)


def _read(path: Path) -> Any:
    return read_yaml(path) if path.exists() else None


def _at(config: Any, key: str) -> Any:
    """Return the value of a dotted key; None if there is none."""
    for name in key.split("."):
        config = config.get(name) if isinstance(config, dict) else None
    return config
