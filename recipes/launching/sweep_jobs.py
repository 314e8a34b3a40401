"""Composes and checks the distinct jobs of a sweep, before its launcher starts the first one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.override_parser.types import ValueType
from omegaconf import DictConfig

from recipes.configuration.hydra_context import hydra_job
from recipes.configuration.overrides import _as_typed, options, task_overrides
from recipes.configuration.search_path import CONF
from recipes.configuration.settings import PLACES
from recipes.launching import preflight
from recipes.launching.jobs import Job, composed, with_hydra_section

SIZING_KEYS = ("trainer.num_nodes", "trainer.devices", "trainer.accelerator", "trainer.workers", "data.num_workers")
"""The keys that determine a job's resources."""


def is_predictable(hydra: HydraConf) -> bool:
    """Return whether the jobs follow from the overrides. With a glob or a sweeper's own search space, they do not."""
    has_glob = any(each.value_type == ValueType.GLOB_CHOICE_SWEEP for each in task_overrides(hydra).values())
    has_space = any(
        hydra.sweeper.get(key) for key in ("search_space", "custom_search_space", "parametrization", "ax_config")
    )
    (main,) = (source.path for source in hydra.runtime.config_sources if source.provider == "main")
    return not has_glob and not has_space and Path(main).resolve() == CONF.resolve()  # else --config-path was given


def checked_jobs(hydra: HydraConf) -> dict[Job, DictConfig]:
    """Return the checked configuration of each job that differs from the others in its files, size or data.

    Raises:
        ValueError: if a job would fail at its start.
    """
    context = [*_as_typed(hydra.overrides.hydra), "hydra.job.num=0", "hydra.job.id=0"]
    configs = {}
    for words in _distinct_jobs(hydra):
        job = Job("", Path(hydra.sweep.dir), (*options(hydra), *words, *context))
        config = composed(job)
        with hydra_job(with_hydra_section(job)):
            configs[job] = preflight.checked(config)
            preflight.check_values(configs[job])
    return configs


def _distinct_jobs(hydra: HydraConf) -> Iterator[tuple[str, ...]]:
    """Yield the overrides of every combination of swept files, sizes and data, with one value of each other key."""
    axes = []
    for key, override in task_overrides(hydra).items():
        sweep: Any = override.value()
        if not override.is_sweep_override():
            axes.append([str(override.input_line)])
        elif override.is_interval_sweep():
            middle = (sweep.start + sweep.end) / 2
            axes.append([f"{override.get_key_element()}={type(sweep.start)(middle)}"])
        else:
            count = None if key in (*hydra.runtime.choices, *SIZING_KEYS, *PLACES) else 1
            values = islice(override.sweep_string_iterator(), count)
            axes.append([f"{override.get_key_element()}={value}" for value in values])
    return product(*axes)
