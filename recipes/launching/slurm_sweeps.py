"""Checks the jobs of a sweep before submitit queues them, and finds the resources that they need."""

from __future__ import annotations

from typing import Any

from hydra.conf import HydraConf
from omegaconf import OmegaConf

from recipes.configuration.machines import resources
from recipes.launching.checks import check_data
from recipes.launching.sweep_jobs import SIZING_KEYS, checked_jobs  # noqa: F401  (SIZING_KEYS is re-exported)

DERIVED = {
    "nodes": "${trainer.num_nodes}",
    "tasks_per_node": "${trainer.devices}",
    "gpus_per_node": "${trainer.devices}",
    "cpus_per_task": None,
}
"""The values in ``conf/hydra/launcher/slurm.yaml`` that stand for the jobs' own needs."""


def check_slurm_sweep(hydra: HydraConf) -> dict[str, int | None]:
    """Check a sweep's configurations and their data.

    Returns:
        The launcher's settings that the user has left to the jobs' configurations.

    Raises:
        ValueError: if a job would fail at its start, or the jobs differ in size: one job array has one request.
    """
    configs = checked_jobs(hydra)
    launcher: Any = OmegaConf.to_container(hydra.launcher)
    request: dict[str, Any] = {}
    for key in DERIVED:
        if launcher[key] != DERIVED[key] or hydra.runtime.choices["hydra/launcher"] == "submitit_slurm":
            continue
        needed = {resources(config)[key] or 0 for config in configs.values()}
        if len(needed) > 1 and key != "cpus_per_task":
            raise ValueError(
                f"The jobs of this sweep need {key}={' and '.join(map(str, sorted(needed)))}, but a sweep makes one "
                "request for all of them. Submit one sweep per size, or a table with slowmo-reproduce."
            )
        request[key] = max(needed) or None
    check_data(configs, queued=True)
    return request
