"""The resources of a SLURM sweep, for programs that request them on their own. The recipes use ``_launcher.py``."""

from __future__ import annotations

from hydra.conf import HydraConf

from recipes.launching._launcher import DERIVED, refusals, request_for  # noqa: F401  (DERIVED is re-exported)
from recipes.launching.sweep_jobs import SIZING_KEYS, _faultless_plan, checked_jobs  # noqa: F401  (re-exported)


def check_slurm_sweep(hydra: HydraConf) -> dict[str, int | None]:
    """Check a sweep's jobs and their data, and return the launcher's settings that the user has left to the jobs.

    Raises:
        ValueError: if a job would fail at its start, or the jobs differ in size: one job array has one request.
    """
    plan = _faultless_plan(hydra, with_data=True)
    for reason in refusals(plan):
        raise ValueError(reason)
    return request_for(plan, hydra)
