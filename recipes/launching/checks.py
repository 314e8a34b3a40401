"""Checks the runs of a table, a search or a sweep once, before the first of them starts."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext

from omegaconf import DictConfig, OmegaConf

from recipes.configuration.composition import settings_of
from recipes.configuration.hydra_context import hydra_job
from recipes.configuration.inventory import Inventory, check_inventory, report_lines
from recipes.configuration.node_data import ON_NODES, is_checked_in_job
from recipes.configuration.paper import deviation_notice, workers_of
from recipes.launching import preflight
from recipes.launching.jobs import Job, composed, with_hydra_section
from recipes.launching.sbatch import as_comment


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


def check_data(configs: Mapping[Job, DictConfig], queued: bool = False) -> None:
    """Prepare each distinct data set as its run would, and print what it holds and how it deviates from a paper's.

    Args:
        configs: the runs' checked configurations. Those with ``check_data=in_job`` are left to their jobs.
        queued: whether the runs will start on other machines.

    Raises:
        SystemExit: if data cannot be read, or cannot be right.
    """
    inventories: dict[str, Inventory | Exception] = {}
    lines: list[str] = []
    for job, config in configs.items():
        try:
            is_new = not is_checked_in_job(config) and _data_of(config) not in inventories
            with hydra_job(with_hydra_section(job)) if is_new else nullcontext():
                lines += _checked_data(config, inventories)
        except preflight.ERRORS as error:
            sys.exit(f"{error} {ON_NODES}" if queued and isinstance(error, FileNotFoundError) else str(error))
    for line in dict.fromkeys(lines):
        print(as_comment(line), flush=True)


def _checked_data(config: DictConfig, inventories: dict[str, Inventory | Exception]) -> list[str]:
    """Return the lines that describe a run's data. ``inventories`` keeps what was prepared, or its error."""
    if is_checked_in_job(config):
        return ["Each job checks its data when it starts."]
    if (data := _data_of(config)) not in inventories:
        try:
            inventories[data] = preflight.take_inventory(config)
        except Exception as error:
            inventories[data] = error
    if isinstance(inventory := inventories[data], Exception):
        raise inventory
    check_inventory(inventory, config)
    return report_lines(inventory, config.get("paper"))


def _data_of(config: DictConfig) -> str:
    """Return the settings of a run's data without the seed, so that a sweep over seeds reads them once."""
    return OmegaConf.to_yaml(OmegaConf.masked_copy(config.data, [str(key) for key in config.data if key != "seed"]))


def print_deviations(configs: Mapping[Job, DictConfig]) -> None:
    """Print how the settings of each row deviate from its paper's."""
    for job, config in configs.items():
        workers = config.strategy.get("workers")
        if not workers and config.paper and isinstance(config.trainer.devices, int):
            workers = workers_of(settings_of(job.overrides))
        if workers and (notice := deviation_notice(config, workers)):
            print(as_comment(f"The row {job.folder.parent.name} {notice}"), flush=True)
