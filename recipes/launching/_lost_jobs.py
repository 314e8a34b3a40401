"""Refuses the sweeps of which Hydra would drop jobs, or whose jobs would overwrite each other, without a word."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from fnmatch import fnmatch
from itertools import product
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.types import Override, ValueType
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from recipes.configuration.config import GROUPS
from recipes.configuration.overrides import _as_typed, options, task_overrides
from recipes.configuration.search_path import CONF
from recipes.configuration.tables import compose_train
from recipes.tracking._shared_id import shared_id_error

UNIQUE = re.compile(r"job\.(num|id)")
"""The interpolations that give each job a folder of its own."""


def check_no_job_is_lost(config: DictConfig) -> None:
    """Check that each job that a sweep asks for will run, in its own folder and with its own W&B id.

    Args:
        config: the sweep's configuration, with the ``hydra`` section.

    Raises:
        ValueError: with the cause and the fix.
    """
    hydra, overrides = config.hydra, task_overrides(config.hydra)
    swept = {key: _values(each, hydra) for key, each in overrides.items() if each.is_discrete_sweep()}
    if any(each.is_sweep_override() for each in overrides.values()) and "logger.wandb.id" not in swept:
        _check_wandb_id(config)
    (main,) = (source.path for source in hydra.runtime.config_sources if source.provider == "main")
    if Path(main).resolve() != CONF.resolve():  # --config-path was given, which compose_train does not follow
        return
    axes = {
        key: [f"{each.get_key_element()}={value}" for value in swept[key]] if key in swept else [str(each.input_line)]
        for key, each in overrides.items()
    }
    for key in swept:
        if key in hydra.runtime.choices and key not in GROUPS:
            _check_inner_sweeps(axes[key], hydra)
    if hydra.sweeper._target_.endswith(".BasicSweeper"):
        _check_folders(list(axes.values()), hydra)


def _values(override: Override, hydra: HydraConf) -> list[str]:
    """Return the values of a swept key, or raise a ValueError if a pattern or a range has none."""
    if override.value_type != ValueType.GLOB_CHOICE_SWEEP:
        values = list(override.sweep_string_iterator())
    else:
        glob: Any = override.value()
        names = GlobalHydra.instance().config_loader().get_group_options(override.key_or_group)
        for pattern in glob.include:
            if not any(fnmatch(name, pattern) for name in names):
                raise ValueError(_unmatched(override.key_or_group, pattern, hydra))
        values = glob.filter(names)
    if not values:
        raise ValueError(f"{override.input_line} has no values, so the sweep would run nothing. Give it at least one.")
    return values


def _unmatched(group: str, pattern: str, hydra: HydraConf) -> str:
    """Return the error for a pattern that matches no file, with the files in subfolders that it would match."""
    folders = [Path(source.path, group) for source in hydra.runtime.config_sources if source.schema != "pkg"]
    names = {file.relative_to(top).with_suffix("").as_posix() for top in folders for file in top.rglob("[!_]*.yaml")}
    meant = sorted(name for name in names if fnmatch(name, pattern))
    fix = f"List them instead: {group}={','.join(meant)}" if meant else "Correct the pattern."
    return f"{group}=glob({pattern}) matches nothing: Hydra's glob sees only the files directly in {group}/. {fix}"


def _check_wandb_id(config: DictConfig) -> None:
    unresolved: Any = OmegaConf.to_container(config)
    loggers = unresolved.get("logger")
    wandb = loggers.get("wandb") if isinstance(loggers, dict) else None
    if isinstance(wandb, dict) and (error := shared_id_error(wandb.get("id"))):
        raise ValueError(error)


def _check_inner_sweeps(choices: Sequence[str], hydra: HydraConf) -> None:
    """Refuse a swept file with ``hydra.sweeper.params``, unless the command line gives all its keys other values."""
    given = task_overrides(hydra)
    for choice in choices:
        try:
            params = compose_train([*options(hydra), choice]).hydra.sweeper.get("params") or {}
        except HydraException:  # it may need the other overrides, and the jobs are composed with them later
            continue
        if ignored := [key for key in params if key.lstrip("+~") not in given]:
            raise ValueError(
                f"{choice} is itself a sweep over {', '.join(ignored)}, which Hydra ignores in a file that is swept. "
                "Run it in a command of its own, or list it in a table for slowmo-reproduce."
            )


def _check_folders(axes: Sequence[Sequence[str]], hydra: HydraConf) -> None:
    """Refuse a ``hydra.sweep.subdir`` that is the same for two jobs, of which the second would supersede the first."""
    unresolved: Any = OmegaConf.to_container(hydra.sweep)
    if UNIQUE.search(f"{unresolved['dir']}/{unresolved['subdir']}"):
        return
    jobs: dict[tuple[str, str], tuple[str, ...]] = {}
    resolved_before: dict[str, Any] = defaultdict(dict)
    for words in product(*axes):
        try:
            job = compose_train([*options(hydra), *_as_typed(hydra.overrides.hydra), *words])
            OmegaConf.set_cache(job, resolved_before)  # as in Hydra's jobs, ${now:...} is the same for all
            folder = str(job.hydra.sweep.dir), str(job.hydra.sweep.subdir)
            resolved_before = OmegaConf.get_cache(job)
        except (HydraException, OmegaConfBaseException):  # only a running job can resolve it
            return
        if (other := jobs.setdefault(folder, words)) != words:
            first, second = (" ".join(word for word in a if word not in b) for a, b in ((other, words), (words, other)))
            raise ValueError(
                f"The jobs with {first} and with {second} would both train in {'/'.join(folder)}, and only the last "
                "would be kept. Add ${hydra.job.num} to hydra.sweep.subdir."
            )
