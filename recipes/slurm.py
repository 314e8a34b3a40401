"""Detects SLURM job steps, and makes Lightning save and requeue on the signal that submitit requests."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning.fabric.plugins.environments import SLURMEnvironment
from omegaconf import DictConfig

from recipes.run_folder import CHECKPOINTS

FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""SLURM numbers its batch, extern and interactive steps from here on."""


def srun_tasks() -> int:
    """Return the number of tasks if srun started this process, and 0 otherwise.

    A batch script has ``SLURM_NTASKS`` too, although it is a single process. Only srun sets ``SLURM_STEP_ID``.
    """
    step = os.environ.get("SLURM_STEP_ID", os.environ.get("SLURM_STEPID", ""))
    in_step = step.isdigit() and int(step) < FIRST_SPECIAL_STEP
    return int(os.environ["SLURM_NTASKS"]) if in_step and SLURMEnvironment.detect() else 0


def is_submitit_task() -> bool:
    """Return whether this process is a task of a SLURM job that submitit queued, and not a child of such a task."""
    return os.environ.get("SUBMITIT_EXECUTOR") == "slurm" and "TORCHELASTIC_RUN_ID" not in os.environ


def trainer_arguments(config: DictConfig) -> dict[str, Any]:
    """Return the Trainer's additional arguments under SLURM; an empty dict elsewhere.

    Under SLURM, Lightning loads any ``hpc_ckpt_*`` in ``default_root_dir`` whenever ``ckpt_path`` is None, even in
    ``test()`` after training has finished. Each start of a job therefore gets its own directory for these files.

    submitit requests SIGUSR2 before the time limit and requeues without saving, while Lightning waits for SIGUSR1.
    This function hands submitit's signal over to Lightning, which saves on all ranks and then requeues.
    """
    if not SLURMEnvironment.detect():
        return {}
    arguments: dict[str, Any] = {}
    if config.trainer.get("default_root_dir") == config.run.folder:
        arguments["default_root_dir"] = str(_requeue_folder(config))
    if is_submitit_task() and not config.trainer.get("plugins"):
        from submitit import JobEnvironment

        requested = signal.Signals[f"SIG{JobEnvironment.USR_SIG}"]
        signal.signal(requested, signal.SIG_DFL)  # Lightning does not replace an existing handler
        arguments["plugins"] = [SLURMEnvironment(requeue_signal=requested)]
    return arguments


def hide_requeue_checkpoints(config: DictConfig) -> None:
    """Keep ``test()`` from loading a checkpoint that was saved on the time-out signal shortly before the last step."""
    if SLURMEnvironment.detect():
        folder = _requeue_folder(config)
        with suppress(FileNotFoundError):  # there was no signal, or another rank was faster
            folder.rename(folder.with_name(f"{folder.name}_finished"))


def _requeue_folder(config: DictConfig) -> Path:
    start = (os.environ.get(name, "0") for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID"))
    return Path(config.run.folder, CHECKPOINTS, "_".join(["slurm", *start]))
