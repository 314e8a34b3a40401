"""The state of each run of a table, from its folder and from SLURM's queue."""

import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from recipes.configuration.settings import _is_trial
from recipes.launching.jobs import Job
from recipes.storage.lock import is_held
from recipes.storage.migrations.folders import logged_job_ids
from recipes.storage.record import FILE, Record
from recipes.storage.run_folder import has_checkpoint
from recipes.tracking.logs import LOG

JOB_ID = "slurm_job_id"
"""The file in a run's folder with the output of ``sbatch --parsable``: ``ID`` or ``ID;CLUSTER``."""

SLURM_TIMEOUT = 120
"""Seconds to wait for an answer from SLURM's controller."""


@dataclass(frozen=True)
class State:
    """The state of a run.

    Attributes:
        text: its description.
        startable: whether the run has neither finished, nor is queued or running.
    """

    text: str
    startable: bool = False


def states_of(jobs: Sequence[Job]) -> dict[Job, State]:
    """Return the state of each run.

    Raises:
        SystemExit: if SLURM does not answer.
    """
    ids = {job: _job_ids(job.folder) for job in jobs if not job.done}
    queue = _queue(set().union(*ids.values()))  # before the folders are read again, as a job may finish meanwhile
    states = {}
    for job in jobs:
        listed = sorted(queue.keys() & ids.get(job, ()))
        if job.done:
            states[job] = State(f"finished, {job.outcome}")
        elif listed:
            states[job] = State(f"{queue[listed[0]]} as job {listed[0]}")
        elif is_held(job.folder):
            states[job] = State("running")
        elif (job.folder / FILE).is_file() and _is_trial(Record.read(job.folder).settings):
            states[job] = State("not started, apart from a trial", startable=True)
        elif has_checkpoint(job.folder):
            states[job] = State("stopped, with a checkpoint", startable=True)
        elif ids[job] or (job.folder / LOG).exists():
            states[job] = State(f"failed or stopped, see the logs in {job.folder}", startable=True)
        else:
            states[job] = State("not started", startable=True)
    return states


def _job_ids(folder: Path) -> set[str]:
    """Return the SLURM jobs that may be a run's."""
    return set((folder / JOB_ID).read_text().split()) if (folder / JOB_ID).is_file() else logged_job_ids(folder)


def _queue(ids: Collection[str]) -> dict[str, str]:
    """Return the state of the jobs that have not ended, such as ``pending``."""
    states: dict[str, str] = {}
    if not shutil.which("squeue"):  # the folder was copied from a cluster
        return states
    unfiltered = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    for cluster in {each.partition(";")[2] for each in ids}:
        numbers = {each.partition(";")[0]: each for each in ids if each.partition(";")[2] == cluster}
        command = ["squeue", "--all", "--noheader", "--format=%i %T", f"--jobs={','.join(numbers)}"]
        if cluster:
            command.append(f"--clusters={cluster}")
        try:
            done = subprocess.run(command, capture_output=True, text=True, env=unfiltered, timeout=SLURM_TIMEOUT)
        except subprocess.TimeoutExpired:
            sys.exit(f"squeue did not answer in {SLURM_TIMEOUT} s, so nothing was started. Repeat the command later.")
        if done.returncode and "Invalid job id" not in done.stderr:  # SLURM forgets a job minutes after its end
            sys.exit(f"squeue failed ({done.stderr.strip()}), so nothing was started. Repeat the command later.")
        for words in map(str.split, done.stdout.splitlines()):
            if words and words[0] in numbers:
                states[numbers[words[0]]] = words[-1].lower()
    return states
