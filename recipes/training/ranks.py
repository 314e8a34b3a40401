"""Reads a process's role from the environment that its launcher has set."""

import hashlib
import os

from omegaconf import DictConfig

from recipes.training import slurm

LAUNCH_NAME = "LIGHTNING_SLOWMO_LAUNCH"
"""Environment variable that replaces the microseconds in the default output folders of ``conf/train.yaml``."""


def started_outside(config: DictConfig | None = None) -> bool:
    """Return whether torchrun, srun or a similar launcher started this process as one of the workers.

    Args:
        config: the resolved configuration. With it, the only task of an srun step counts as the worker of a
            single-process run, so that it receives SLURM's time-out signal itself.
    """
    from lightning.fabric.plugins.environments import LightningEnvironment, TorchElasticEnvironment

    if TorchElasticEnvironment.detect() or LightningEnvironment().creates_processes_externally:
        return True
    tasks = slurm.srun_tasks()
    single = config is not None and (config.trainer.num_nodes, config.trainer.devices) == (1, 1)
    return tasks > 1 or (tasks == 1 and single)


def is_first_process() -> bool:
    """Return whether this process will have global rank 0, before there is a Trainer to ask."""
    if "RANK" in os.environ:
        return os.environ["RANK"] == "0"
    if slurm.srun_tasks() > 1:
        return os.environ["SLURM_PROCID"] == "0"
    return all(os.environ.get(name, "0") == "0" for name in ("LOCAL_RANK", "NODE_RANK", "GROUP_RANK"))


def name_launch() -> None:
    """Give all ranks that one torchrun or srun has started the same suffix for their default folder."""
    if "LOCAL_RANK" in os.environ or "RANK" in os.environ:
        keys = ("MASTER_ADDR", "MASTER_PORT")
    elif int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:  # srun in an interactive allocation
        keys = ("SLURM_JOB_ID", "SLURM_STEP_ID")
    else:
        return
    os.environ[LAUNCH_NAME] = hashlib.sha256(repr([os.environ.get(key) for key in keys]).encode()).hexdigest()[:6]
