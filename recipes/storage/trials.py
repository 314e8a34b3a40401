"""Keeps the trials of a search that is continued: each in its own folder, and their folders in Optuna's study."""

import math
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.hydra_versions import register_resolver
from recipes.configuration.overrides import _as_typed, repeatable
from recipes.storage.record import Record
from recipes.storage.run_folder import saved_config

FOLDERS = "lightning_slowmo_folders"
"""The user attribute of a study that lists the folders of the commands that have added trials to it."""


def with_free_folder(subdir: str) -> str:
    """Return a ``hydra.sweep.subdir`` that gets the suffix ``_2``, ``_3`` and so on if another trial has its folder.

    Sweepers number their jobs from 0 in every command. A trial that is drawn again keeps its folder, and so resumes.
    """
    return '${free_folder:"' + subdir.replace("'", '"') + '"}'  # an override cannot nest its own single quotes


def _free_folder(subdir: str, *, _root_: DictConfig) -> str:
    hydra = _root_.hydra
    top, words = Path(hydra.runtime.cwd, hydra.sweep.dir), repeatable(_as_typed(hydra.overrides.task))
    names = (f"{subdir.rstrip('./')}_{number}" if number > 1 else subdir for number in count(1))
    return next(name for name in names if not _has_other_trial(top / name, words))


def _has_other_trial(folder: Path, words: list[str]) -> bool:
    try:
        saved = saved_config(folder)
    except ValueError:
        return True
    if saved is None:
        return False
    had = repeatable(saved["run"]["overrides"])  # these are saved without interpolations
    return len(had) != len(words) or any(word not in had for word in words if "${" not in word)


register_resolver("free_folder", _free_folder, replace=True)


def stored_study(hydra: HydraConf) -> Any:
    """Return the Optuna study that a search will continue or create; None if it does not outlast the command."""
    sweeper = hydra.sweeper
    if not (sweeper._target_.endswith(".OptunaSweeper") and sweeper.storage and sweeper.study_name):
        return None
    import optuna

    storage = instantiate(sweeper.storage) if OmegaConf.is_config(sweeper.storage) else sweeper.storage
    direction = getattr(sweeper.direction, "name", sweeper.direction)
    verbosity = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.WARNING)  # the sweeper announces the study
    try:
        return optuna.create_study(
            storage=storage, study_name=sweeper.study_name, direction=direction, load_if_exists=True
        )
    finally:
        optuna.logging.set_verbosity(verbosity)


def add_folders(study: Any, folders: Iterable[Path]) -> None:
    """Add a command's folders to those of a study."""
    study.set_user_attr(FOLDERS, list(dict.fromkeys([*study.user_attrs.get(FOLDERS, ()), *map(str, folders)])))


def folders_of(study: Any) -> list[Path]:
    """Return the folders that have trials of a study."""
    return [Path(folder) for folder in study.user_attrs.get(FOLDERS, ())]


def trials_in(study: Any, state: str) -> list[Any]:
    """Return a study's trials whose state has a name, such as ``COMPLETE``."""
    return [trial for trial in study.trials if trial.state.name == state]


def tell_finished(study: Any, records: Iterable[Record]) -> None:
    """Give a study the results that it lacks after an interruption. The sweeper reports only whole batches."""

    def matching(state: str, record: Record) -> list[Any]:
        words = set(record.overrides)
        return [each for each in trials_in(study, state) if {f"{k}={v}" for k, v in each.params.items()} <= words]

    for record in records:
        running = [trial for trial in matching("RUNNING", record) if trial.params]
        if running and math.isfinite(record.value) and not matching("COMPLETE", record):
            study.tell(running[-1].number, record.value)
