"""What a process knows of the SLURM job that it runs in. Only the standard library is imported, so it loads at once."""

import hashlib
import os
import signal
import threading
from collections.abc import Sequence

FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""SLURM numbers its batch, extern and interactive steps from here on."""

FOLDER_NAME = "LIGHTNING_SLOWMO_FOLDER"
"""Environment variable that replaces the date and time in the default output folders of ``conf/train.yaml``."""

received: set[int] = set()
"""The signals that have arrived since :func:`record_signals`."""


class Requeued(SystemExit):
    """Ends a worker whose job has been requeued. SLURM then terminates the job's other processes."""


def in_job() -> bool:
    """Return whether this process is part of a SLURM job that is not interactive, by Lightning's convention."""
    return "SLURM_JOB_ID" in os.environ and os.environ.get("SLURM_JOB_NAME") not in ("bash", "interactive")


def is_requeued() -> bool:
    """Return whether SLURM has started this job before."""
    return os.environ.get("SLURM_RESTART_COUNT", "0") != "0"


def job_id() -> str:
    """Return the job's id for ``scontrol``. The plain id of an array's last task would address the whole array."""
    if "SLURM_ARRAY_JOB_ID" in os.environ:
        return f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ['SLURM_ARRAY_TASK_ID']}"
    return os.environ["SLURM_JOB_ID"]


def srun_tasks() -> int:
    """Return the number of tasks if srun started this process, and 0 otherwise.

    A batch script has ``SLURM_NTASKS`` too, although it is a single process. Only srun sets ``SLURM_STEP_ID``.
    """
    step = os.environ.get("SLURM_STEP_ID", os.environ.get("SLURM_STEPID", ""))
    in_step = step.isdigit() and int(step) < FIRST_SPECIAL_STEP
    return int(os.environ.get("SLURM_NTASKS", 0)) if in_step and in_job() else 0


def record_signals(*more: int) -> None:
    """In a job, record the time-limit signals in :data:`received`; by default they would end the process.

    They are SIGUSR1 by Lightning's convention, and SIGUSR2 by submitit's, whose own handler would not save.

    Args:
        more: other signals to record.
    """
    if in_job() and threading.current_thread() is threading.main_thread():
        of_submitit = signal.Signals["SIG" + os.environ.get("SUBMITIT_PREEMPT_SIGNAL", "USR2")]
        for number in (signal.SIGUSR1, of_submitit, *more):
            signal.signal(number, lambda number, _: received.add(number))


def name_default_folder(arguments: Sequence[str]) -> None:
    """In a job, name the default output folder after the job and the command, so that it survives a requeue."""
    if in_job():
        digest = hashlib.sha256(repr(list(arguments)).encode()).hexdigest()
        os.environ[FOLDER_NAME] = f"slurm_{job_id()}/{digest[:8]}"
