"""Checks the jobs of a sweep before submitit queues them, and finds the resources that they need."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from omegaconf import OmegaConf

from recipes.configuration import preflight
from recipes.configuration.machines import resources
from recipes.configuration.overrides import options, task_overrides
from recipes.reproduce.jobs import Job, composed
from recipes.storage.record import PLACES

DERIVED = {
    "nodes": "${trainer.num_nodes}",
    "tasks_per_node": "${trainer.devices}",
    "gpus_per_node": "${trainer.devices}",
    "cpus_per_task": None,
}
"""The values in ``conf/hydra/launcher/slurm.yaml`` that stand for the jobs' own needs."""

SIZING_KEYS = ("trainer.num_nodes", "trainer.devices", "trainer.accelerator", "trainer.workers", "data.num_workers")
"""The keys that determine a job's resources."""


def check_slurm_sweep(hydra: HydraConf) -> dict[str, int | None]:
    """Check a sweep's configurations and their data.

    Returns:
        The launcher's settings that the user has left to the jobs' configurations.

    Raises:
        ValueError: if a job would fail at its start, or the jobs differ in size: one job array has one request.
    """
    jobs = [Job("", Path(hydra.sweep.dir), (*options(hydra), *words)) for words in _distinct_jobs(hydra)]
    configs = [preflight.checked(composed(job)) for job in jobs]
    launcher: Any = OmegaConf.to_container(hydra.launcher)
    request: dict[str, Any] = {}
    for key in DERIVED:
        if launcher[key] != DERIVED[key] or hydra.runtime.choices["hydra/launcher"] == "submitit_slurm":
            continue
        needed = {resources(config)[key] or 0 for config in configs}
        if len(needed) > 1 and key != "cpus_per_task":
            raise ValueError(
                f"The jobs of this sweep need {key}={' and '.join(map(str, sorted(needed)))}, but a sweep makes one "
                "request for all of them. Submit one sweep per size, or a table with slowmo-reproduce."
            )
        request[key] = max(needed) or None
    for config in configs:
        preflight.check_values(config)
    preflight.prepare_data(configs)
    return request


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
