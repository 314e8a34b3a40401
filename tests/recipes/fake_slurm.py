"""Stand-ins for SLURM's commands, for quick tests of what is submitted. ``tests/slurm`` uses the real ones."""

import os
from pathlib import Path

COMMANDS = {
    "sbatch": 'id=$(($(wc -l < submitted) + 1)); echo "$*" >> submitted; echo "$id PENDING" >> queue; echo $id',
    "squeue": "cat queue",
    "scontrol": 'echo "$*" >> controlled',
}


def install(folder: Path, **replaced: str) -> None:
    """Put the commands on the ``PATH``. They keep their state in the folder's files."""
    folder.mkdir(exist_ok=True)
    for name in ("submitted", "queue", "controlled"):
        (folder / name).touch()
    for name, script in (COMMANDS | replaced).items():
        (folder / name).write_text(f'#!/bin/sh\ncd "{folder}"\n{script}\n')
        (folder / name).chmod(0o755)
    os.environ["PATH"] = f"{folder}{os.pathsep}{os.environ['PATH']}"


def batch_environment(tasks: int) -> dict[str, str]:
    """Return the variables of a batch script that has allocated a number of tasks."""
    counts = dict.fromkeys(("SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"), str(tasks))
    ranks = dict.fromkeys(("SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID"), "0")
    nodes = {"SLURM_NNODES": "1", "SLURM_JOB_NUM_NODES": "1", "SLURM_NODELIST": "127.0.0.1"}
    return {"SLURM_JOB_ID": "4711", "SLURM_JOB_NAME": "train", **counts, **ranks, **nodes}
