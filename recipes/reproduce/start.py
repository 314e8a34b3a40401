"""Starts the runs of a table that have not finished and are neither queued nor running."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from recipes.configuration.node_data import is_checked_in_job
from recipes.launching import preflight
from recipes.launching.checks import check_data, checked_rows, print_deviations
from recipes.launching.jobs import Job
from recipes.launching.sbatch import as_comment
from recipes.reproduce.launchers import Launcher, Local, launch
from recipes.reproduce.states import states_of
from recipes.storage.lock import FolderInUse, holding
from recipes.training.ranks import started_outside


def print_commands(jobs: Mapping[Job, Launcher], metrics: Sequence[str] = ()) -> None:
    """Print each run's state and the commands that would start, and how they deviate from a paper's settings and data.

    Nothing is downloaded, and data that are missing or wrong cause only a warning.

    Raises:
        SystemExit: if a row's configuration is invalid.
    """
    startable = _print_states(jobs)
    configs = checked_rows(startable, metrics)
    print_deviations(configs)
    here = {job: config for job, config in configs.items() if not is_checked_in_job(config)}
    missing = {path for config in here.values() for path in preflight.missing_data(config)}
    of_papers = {job: config for job, config in here.items() if config.paper and not config.data.get("download")}
    try:
        check_data({job: config for job, config in of_papers.items() if not preflight.missing_data(config)})
    except SystemExit as refusal:
        print(f"Warning: {refusal}", file=sys.stderr)
    for job in startable:
        launch(job, jobs[job], dry_run=True)
    for path in sorted(missing):
        print(f"Warning: {path} does not exist on this machine.", file=sys.stderr)


def queue(jobs: Mapping[Job, Launcher], folder: Path, metrics: Sequence[str] = ()) -> None:
    """Print each run's state, check all rows and their data, and then submit the runs to SLURM.

    Args:
        jobs: the runs, with their launchers.
        folder: the table's folder, which is held so that simultaneous commands do not both submit.
        metrics: the metrics that the report will need.

    Raises:
        SystemExit: if a check fails, or SLURM refuses a job.
    """
    try:
        with holding(folder):
            startable = _print_states(jobs)
            configs = checked_rows(startable, metrics)
            print_deviations(configs)
            check_data(configs, queued=True)
            refused = [job.name for job in startable if not launch(job, jobs[job])]
    except (FolderInUse, *preflight.ERRORS) as error:
        sys.exit(str(error))
    if refused:
        sys.exit(f"sbatch refused {', '.join(refused)}. Correct the --sbatch options; the same command retries them.")


def check_unfinished(jobs: Mapping[Job, Launcher], metrics: Sequence[str] = ()) -> None:
    """Check the rows and the data of the runs that this machine will train, or exit with the first mistake."""
    configs = checked_rows((job for job in jobs if not job.done), metrics)
    for job, config in configs.items():
        if isinstance(jobs[job], Local) and config.trainer.num_nodes > 1 and not started_outside():
            sys.exit(
                f"{job.folder.parent.name} needs {config.trainer.num_nodes} nodes: add --launch slurm or --launch "
                "torchrun, or --launch simulated to train all workers on one device."
            )
    print_deviations(configs)
    check_data(configs)


def idle(jobs: Iterable[Job]) -> list[Job]:
    """Return the runs that are neither queued nor running, and print the state of the others."""
    found = []
    for job, state in states_of(list(jobs)).items():
        if state.startable or job.done:
            found.append(job)
        else:
            print(as_comment(f"{job.name}: {state.text}"), flush=True)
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
        print(as_comment(f"{job.name}: {state.text}"), flush=True)
    return [job for job, state in states.items() if state.startable]
