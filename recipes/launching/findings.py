"""Judges the plan of a sweep. No function here changes anything.

A sweep is refused only if no checked job can run, if jobs would overwrite each other, or if they would run on the wrong
machines or be refused by SLURM. Every other finding is part of one warning, and the jobs then fail or train on their
own. ``launcher.py`` has the checks of the launcher.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from omegaconf import OmegaConf

from recipes.configuration.overrides import task_overrides
from recipes.launching import launcher
from recipes.launching.plan import Plan, PlannedJob, swept_keys
from recipes.launching.sweep_grid import empty_values, is_grid
from recipes.tracking.shared_id import shared_id_error

MAX_NAMED = 8
"""The most jobs that one finding names."""


def refusals(plan: Plan) -> list[str]:
    """Return the reasons for which a sweep must not start."""
    return [*_nothing_runs(plan), *_shared_folder(plan), *_shared_wandb_id(plan), *launcher.refusals(plan)]


def remarks(plan: Plan) -> list[str]:
    """Return the other findings."""
    return [
        *empty_values(plan.sweep.hydra),
        *_by_finding(plan.jobs, lambda job: job.failure and f"will fail. {job.failure}"),
        *_by_finding(plan.jobs, lambda job: job.obstacle and f"cannot be checked here. {job.obstacle}"),
        *_by_finding(plan.runnable, lambda job: _ignored_settings(job.hydra, plan.sweep.hydra)),
        *_tuned_seed(plan),
        *launcher.remarks(plan),
    ]


def _nothing_runs(plan: Plan) -> Iterator[str]:
    if not plan.runnable:
        yield "No checked job of this sweep can run."
        yield from empty_values(plan.sweep.hydra)
        yield from _by_finding(plan.jobs, lambda job: f"would fail. {job.failure}")


def _shared_folder(plan: Plan) -> Iterator[str]:
    if not is_grid(plan.sweep.hydra):  # each trial of a search takes a free folder
        return
    first: dict[str, PlannedJob] = {}
    for job in plan.runnable:
        folder = job.hydra.runtime.output_dir
        if job.top and (other := first.setdefault(folder, job)) is not job:
            yield (
                f"The jobs with {other.name} and with {job.name} would both train in {folder}, and only the last "
                "would be kept. Add ${hydra.job.num} to hydra.sweep.subdir."
            )
            return


def _shared_wandb_id(plan: Plan) -> Iterator[str]:
    swept = swept_keys(plan.sweep.hydra)
    unresolved: Any = OmegaConf.to_container(plan.sweep)
    loggers = unresolved.get("logger")
    wandb: Any = loggers.get("wandb") if isinstance(loggers, dict) else None
    is_shared = swept and "logger.wandb.id" not in swept and isinstance(wandb, dict)
    if is_shared and (error := shared_id_error(wandb.get("id"))):
        yield error


def _ignored_settings(own: Any, hydra: Any) -> str | None:
    """Return the settings of a swept file that come too late: Hydra has built its callbacks and its sweeper."""
    built: Any = OmegaConf.to_container(hydra.callbacks)
    wanted: Any = OmegaConf.to_container(own.callbacks)
    keys = [f"hydra.callbacks.{name}" for name in wanted if wanted[name] != built.get(name)]
    if own.sweeper._target_ != hydra.sweeper._target_:
        keys.append(f"hydra/sweeper={own.runtime.choices['hydra/sweeper']}")
    if params := [key for key in own.sweeper.get("params") or {} if key.lstrip("+~") not in task_overrides(hydra)]:
        keys.append(f"the sweep over {', '.join(params)}")
    if not keys:
        return None
    return (
        f"will train without {' and '.join(keys)}, which Hydra ignores in a file that is swept. To use that, run the "
        "file in a command of its own."
    )


def _tuned_seed(plan: Plan) -> Iterator[str]:
    if not is_grid(plan.sweep.hydra) and "seed" in swept_keys(plan.sweep.hydra):
        yield (
            "The search tunes the seed like any other value, and so selects a lucky one. Search with one seed, and "
            "then sweep the seeds with the best values."
        )


def _by_finding(jobs: Sequence[PlannedJob], find: Callable[[PlannedJob], str | None]) -> Iterator[str]:
    """Yield a sentence for each distinct predicate that ``find`` returns, with the jobs that it applies to."""
    names = defaultdict(list)
    for job in jobs:
        if predicate := find(job):
            names[predicate].append(job.name)
    for predicate, found in names.items():
        more = f" and {len(found) - MAX_NAMED} more" if len(found) > MAX_NAMED else ""
        subject = f"The job{'s' if len(found) > 1 else ''} with {'; '.join(found[:MAX_NAMED])}{more}"
        yield f"{subject if found[0] else 'The job'} {predicate}"
