"""Finds the files that the runs of earlier releases kept under other names."""

from pathlib import Path
from typing import Any

from recipes.storage.migrations import values
from recipes.storage.run_files import read_unresolved, reading

HPARAMS = "csv/hparams.yaml"
"""The resolved configuration as written by the CSV logger. Runs before 0.6 have only this copy."""

UNRESOLVED = ".hydra/config.yaml"
"""Hydra's copy of the configuration, which is all that runs before 0.6 have with ``logger=none``."""

HPC_FILES = "hpc_ckpt_*"
"""The checkpoints that Lightning saved on SLURM's signal before 0.6, with their per-worker files."""

SIGNAL_CHECKPOINTS = ("checkpoints/slurm_*/*.ckpt", f"{HPC_FILES}.ckpt")
"""Patterns of the checkpoints that SLURM's signal saved up to 0.7."""


def unresolved_config(folder: Path) -> dict[str, Any] | None:
    """Return Hydra's copy of a run's configuration in today's terms; None if there is none.

    Raises:
        recipes.storage.run_files.DamagedFile: if the file is not a run's configuration.
    """
    if not (path := folder / UNRESOLVED).is_file():
        return None
    saved = read_unresolved(path)
    with reading(path):
        config = values.configuration(saved | {"run": {"folder": str(folder)}})
        for section in (config["data"], config["data"].get("text") or {}):
            if "${oc.env:XDG_CACHE_HOME" in str(section.get("cache")):
                del section["cache"]
    return config


def trainer_options(folder: Path) -> dict[str, str]:
    """Return the options that keep the Trainer of a SLURM job from loading one of the ``HPC_FILES`` for its test."""
    return {"default_root_dir": str(folder / "checkpoints")} if any(folder.glob(HPC_FILES)) else {}


def logged_job_ids(folder: Path) -> set[str]:
    """Return the SLURM jobs that may be a run's, by the names of their logs. Up to 0.7 they left nothing else."""
    return set(filter(str.isdigit, (log.stem.removeprefix("slurm-") for log in folder.glob("slurm-*.log"))))
