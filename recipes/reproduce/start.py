"""Starts the runs of a table that have not finished and are neither queued nor running."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from omegaconf import DictConfig

from recipes.configuration import preflight
from recipes.reproduce.jobs import Job, composed
from recipes.reproduce.launchers import Launcher, launch
from recipes.reproduce.states import states_of
from recipes.storage.lock import FolderInUse, holding


def print_commands(jobs: Mapping[Job, Launcher]) -> None:
    """Print each run's state and the commands that would start, and warn of missing data.

    Raises:
        SystemExit: if a row's configuration is invalid.
    """
    startable = _print_states(jobs)
    missing = {path for config in _checked_rows(startable) for path in preflight.missing_data(config)}
    for job in startable:
        launch(job, jobs[job], dry_run=True)
    for path in sorted(missing):
        print(f"Warning: {path} does not exist on this machine.", file=sys.stderr)


def queue(jobs: Mapping[Job, Launcher], folder: Path) -> None:
    """Print each run's state, check all rows and their data, and then submit the runs to SLURM.

    Args:
        jobs: the runs, with their launchers.
        folder: the table's folder, which is held so that simultaneous commands do not both submit.

    Raises:
        SystemExit: if a check fails, or SLURM refuses a job.
    """
    try:
        with holding(folder):
            startable = _print_states(jobs)
            preflight.prepare_data(_checked_rows(startable))
            refused = [job.name for job in startable if not launch(job, jobs[job])]
    except (FolderInUse, *preflight.ERRORS) as error:
        sys.exit(str(error))
    if refused:
        sys.exit(f"sbatch refused {', '.join(refused)}. Correct the --sbatch options; the same command retries them.")


def idle(jobs: Iterable[Job]) -> list[Job]:
    """Return the runs that are neither queued nor running, and print the state of the others."""
    found = []
    for job, state in states_of(list(jobs)).items():
        if state.startable or job.done:
            found.append(job)
        else:
            print(f"# {job.name}: {state.text}", flush=True)
    return found


def one_by_one(jobs: Mapping[Job, Launcher]) -> list[str]:
    """Train the runs one after another, print one line for each, and return the names of the failed ones."""
    failed, unfinished = [], [job for job in jobs if not job.done]
    for number, job in enumerate(unfinished, start=len(jobs) - len(unfinished) + 1):
        if not idle([job]):
            continue
        if launch(job, jobs[job]):
            outcome = job.outcome if job.done else "ended"  # under torchrun, another node may still write the record
        else:
            outcome = "failed"
            failed.append(job.name)
        print(f"# {number}/{len(jobs)} {job.name}: {outcome}", flush=True)
    return failed


def _print_states(jobs: Iterable[Job]) -> list[Job]:
    """Print one line per run, and return the runs to start."""
    states = states_of(list(jobs))
    for job, state in states.items():
        print(f"# {job.name}: {state.text}", flush=True)
    return [job for job, state in states.items() if state.startable]


def _checked_rows(jobs: Iterable[Job]) -> list[DictConfig]:
    """Return the checked configuration of one run of each row, or exit with the first mistake."""
    configs = []
    for row, job in {job.folder.parent.name: job for job in jobs}.items():
        try:
            configs.append(preflight.checked(composed(job)))
            preflight.check_values(configs[-1])
        except preflight.ERRORS as error:
            sys.exit(f"{row}: {error}")
    return configs
