"""Checks the runs of a table, a search or a sweep once, before the first of them starts."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence

from omegaconf import DictConfig, OmegaConf

from recipes.configuration import preflight
from recipes.configuration.hydra_context import hydra_job
from recipes.reproduce.jobs import Job, composed, with_hydra_section


def checked_rows(jobs: Iterable[Job], metrics: Sequence[str] = ()) -> dict[Job, DictConfig]:
    """Return the checked configuration of one run of each row.

    Args:
        jobs: the runs. The seeds of a row share a parent folder.
        metrics: the metrics that the report will need, besides each run's own.

    Raises:
        SystemExit: with the first mistake, and its row.
    """
    configs = {}
    for row, job in {job.folder.parent: job for job in jobs}.items():
        try:
            configs[job] = preflight.checked(composed(job))
            preflight.check_values(configs[job], metrics)
        except preflight.ERRORS as error:
            sys.exit(f"{row.name}: {error}")
    return configs


def check_data(configs: Mapping[Job, DictConfig]) -> None:
    """Prepare each distinct data set as its run would, or exit with the reason why it cannot be read."""
    for job in {OmegaConf.to_yaml(config.data): job for job, config in configs.items()}.values():
        try:
            with hydra_job(with_hydra_section(job)):
                preflight.prepare_data([configs[job]])
        except preflight.ERRORS as error:
            sys.exit(str(error))
