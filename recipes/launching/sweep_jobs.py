"""The jobs of a sweep, for programs that check them on their own. The recipes use ``_plan.py``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from omegaconf import DictConfig

from recipes.configuration.overrides import _as_typed, options
from recipes.launching._plan import SIZING_KEYS, Plan, plan_of  # noqa: F401  (SIZING_KEYS is re-exported)
from recipes.launching._search import has_own_space
from recipes.launching.jobs import Job


def is_predictable(hydra: HydraConf) -> bool:
    """Return whether the jobs follow from the overrides. With a sweeper's own search space, they do not."""
    return not has_own_space(hydra)


def checked_jobs(hydra: HydraConf) -> dict[Job, DictConfig]:
    """Return the checked configuration of each planned job, or raise a ValueError if one would fail at its start."""
    folder, jobs = Path(hydra.sweep.dir), _faultless_plan(hydra, with_data=False).jobs
    words = [(*options(hydra), *_as_typed(job.hydra.overrides.task), *_as_typed(hydra.overrides.hydra)) for job in jobs]
    return {Job(job.name, folder, each): job.config for job, each in zip(jobs, words, strict=True) if job.config}


def _faultless_plan(hydra: Any, with_data: bool) -> Plan:
    plan = plan_of(hydra._get_parent(), with_data)
    for job in plan.jobs:
        if job.failure:
            raise ValueError(f"The job with {job.name} would fail. {job.failure}" if job.name else job.failure)
    return plan
