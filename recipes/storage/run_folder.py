"""Decides whether a run resumes from the contents of its folder, and moves another run's files out of the way.

Under torchrun or srun, every rank calls :func:`plan` before there is a process group, while rank 0 may already be in
:func:`prepare`. All ranks still decide alike: :func:`prepare` moves the checkpoints first, and :func:`plan` looks for
them last.

A run in a used folder depends on the run that the folder holds:

* If that is still running, the new run is refused.
* If it has the same settings, data and seed, and is unfinished, the new run resumes from its newest checkpoint. If it
  is finished, the new run is skipped in a sweep, a table or a requeued job, even if the code has changed.
* Otherwise the new run starts at step 0. The old checkpoints, metrics and result move to ``superseded/N/``, which
  reports skip.

A table refuses a folder whose run has other settings or data, unless that run is a trial with ``trainer.fast_dev_run``.
Data count as the same unless their content differs, under any path. A changed default is no other setting, see
:mod:`recipes.launching.kept_settings`.
"""

import hashlib
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

import yaml

from recipes.configuration.config import check_value
from recipes.configuration.search_path import CONF
from recipes.configuration.settings import differing, settings
from recipes.storage.migrations import values
from recipes.storage.migrations.folders import HPARAMS, HPC_FILES, SIGNAL_CHECKPOINTS
from recipes.storage.other_data import other_data
from recipes.storage.record import FILE, METRICS, SUPERSEDED
from recipes.storage.run_files import read_yaml, reading

CONFIG = "resolved_config.yaml"
"""The configuration that a run was trained with. Hydra overwrites ``.hydra/`` before the old one could be read."""

CHECKPOINTS = "checkpoints"

RESUME = f"{CHECKPOINTS}/resume"
"""The folder of the checkpoint that a SLURM job keeps until its run has finished."""

ELSEWHERE = "checkpoint_paths.txt"
"""The list of the checkpoints that a run's callbacks have saved outside ``checkpoints/``, one path per line."""

OWNER = "run_folder"
"""Checkpoint key of the folder of the run that saved it."""

OUTPUTS = (ELSEWHERE, CHECKPOINTS, HPC_FILES, FILE, "csv", "tensorboard", "wandb", CONFIG)
"""Patterns of the files that belong to one run, in the order in which they are moved."""

CANDIDATES = (f"{CHECKPOINTS}/*.ckpt", *SIGNAL_CHECKPOINTS)
"""Patterns of the checkpoints that a run can resume from."""


@dataclass(frozen=True)
class Plan:
    """How a run starts in its folder.

    Attributes:
        ckpt_path: checkpoint to resume from; None to start at step 0.
        continues: whether the run continues the one in the folder, whose logs and checkpoints then stay in place.
        finished: whether the folder has the result of a run with the same settings.
    """

    ckpt_path: str | None
    continues: bool = False
    finished: bool = False


def plan(config: Mapping[str, Any]) -> Plan:
    """Decide how a run starts, without changing its folder.

    Args:
        config: the resolved configuration.

    Raises:
        ValueError: if the checkpoint to resume from is damaged or has weights only.
    """
    folder, given = Path(config["run"]["folder"]), _ckpt_path(config)
    weights_only = config.get("weights_only", True)
    if given and os.path.exists(given):  # Lightning handles URLs, keywords and missing files
        _check_resumable(Path(given), weights_only)
    if _is_inside(given, folder):
        return Plan(given, continues=True)
    finished, saved = (folder / FILE).is_file(), saved_config(folder)
    if saved is None or differing(_identity(saved), _identity(config)):
        return Plan(given)
    if other_data(folder, saved, config, newest_resumable):
        return Plan(given)
    if finished:
        return Plan(given, finished=True)
    newest = newest_resumable(folder, weights_only)
    return Plan(str(newest), continues=True) if newest else Plan(given)


def prepare(config: Mapping[str, Any], start: Plan) -> None:
    """Make a folder ready for a run: keep what the run would overwrite, and save the configuration. Rank 0 only.

    Args:
        config: the resolved configuration.
        start: the result of :func:`plan`.
    """
    from lightning_slowmo.checkpoints import mounts  # the package imports torch

    folder = Path(config["run"]["folder"])
    folder.mkdir(parents=True, exist_ok=True)
    saved = saved_config(folder)
    if saved and not differing(settings(saved), settings(config)):
        config = {**config, "started_by": started_by(saved)}
    elif "started_by" not in config:
        config = {**config, "started_by": started_by(config) | {"defaults": defaults_digest()}}
    old = [path for pattern in ((FILE,) if start.continues else OUTPUTS) for path in folder.glob(pattern)]
    if old:
        target = next(path for number in count(1) if not (path := folder / SUPERSEDED / str(number)).exists())
        target.mkdir(parents=True)
        for path in old:
            mounts.move(path, target / path.name)
        print(f"Moved the previous run's {', '.join(path.name for path in old)} to {target}.", flush=True)
    if start.ckpt_path:
        print(f"Resuming from {start.ckpt_path}.", flush=True)
    if (metrics := folder / METRICS).is_file():  # the CSV logger would delete it
        mounts.move(metrics, metrics.with_name(f"before_{metrics.stat().st_mtime_ns}.csv"))
    with mounts.replacing(folder / CONFIG) as file:
        yaml.safe_dump(dict(config), file, sort_keys=False, allow_unicode=True, encoding="utf-8")


def started_by(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``version`` that chose the settings of a saved run, and a hash of its ``defaults`` if it has one."""
    return config.get("started_by") or {"version": (config.get("versions") or {}).get("lightning_slowmo")}


@cache
def defaults_digest() -> str:
    """Return a hash of the files in ``conf/``."""
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(CONF.rglob("*.yaml")))).hexdigest()[:12]


def remove_job_checkpoint(folder: Path) -> None:
    """Remove the checkpoint that a SLURM job has kept for resuming, after the run has finished. Rank 0 only."""
    shutil.rmtree(folder / RESUME, ignore_errors=True)


def has_checkpoint(folder: Path) -> bool:
    """Return whether a run has saved a checkpoint for resuming, judging by the names of its files."""
    patterns = (f"{CHECKPOINTS}/last.ckpt", f"{RESUME}/*.ckpt", *SIGNAL_CHECKPOINTS, ELSEWHERE)
    return any(any(folder.glob(pattern)) for pattern in patterns)


def saved_config(folder: Path) -> dict[str, Any] | None:
    """Return the resolved configuration of the run in a folder in today's terms, or None if it has none.

    Raises:
        recipes.storage.run_files.DamagedFile: if the file is not a run's configuration.
    """
    for path in (folder / CONFIG, folder / HPARAMS):
        try:
            config = read_yaml(path)
        except FileNotFoundError, NotADirectoryError:
            continue
        if isinstance(config, dict) and "run" in config:
            with reading(path):
                _check_shape(config)
                return values.configuration(config)
    return None


def config_beside(checkpoint: str | None) -> dict[str, Any] | None:
    """Return the configuration of the run whose folder has a checkpoint; None if there is none."""
    folders = Path(checkpoint).resolve().parents[:3] if checkpoint and os.path.exists(checkpoint) else ()
    return next(filter(None, map(saved_config, folders)), None)


def _check_shape(config: Mapping[str, Any]) -> None:
    """Raise a KeyError or a ValueError unless a saved configuration has the parts that all its readers use."""
    for name in ("run", "data", "model", "strategy", "trainer"):
        if not isinstance(config[name], dict):
            raise ValueError(f"{name} is not a mapping")
    run = config["run"]
    if not isinstance(run.get("digests", {}), dict) or not isinstance(config.get("started_by", {}), dict):
        raise ValueError("run.digests or started_by is not a mapping")
    for name, value, hint in (("run.folder", run["folder"], str), ("run.overrides", run["overrides"], list[str])):
        check_value(name, value, hint)
    for word in run["overrides"]:
        check_value("each override", word, str)


def note_checkpoint(folder: Path, path: Path) -> None:
    """Add a checkpoint to the run's list, unless it is in a place that is searched anyway. Rank 0 only."""
    from lightning_slowmo.checkpoints.mounts import replacing  # the package imports torch

    path, listing = path.parent.resolve() / path.name, folder / ELSEWHERE
    if path.parent not in (folder / CHECKPOINTS, folder / RESUME) or path.suffix != ".ckpt":
        line = f"{path.relative_to(folder) if path.is_relative_to(folder) else path}\n".encode()
        listed = listing.read_bytes() if listing.is_file() else b""
        if line not in listed.splitlines(keepends=True):
            with replacing(listing) as file:  # some mounts cannot append
                file.write(listed + line)


def saved_elsewhere(folder: Path, weights_only: bool = True) -> list[Path]:
    """Return the checkpoints on a run's list that still exist, and that no other run has overwritten."""
    if not (folder / ELSEWHERE).is_file():
        return []
    from recipes.storage import checkpoints  # imports torch

    def is_own(path: Path) -> bool:
        own = str(folder.resolve())
        return not path.is_absolute() or checkpoints.load(path, False, weights_only).get(OWNER, own) == own

    listed = map(Path, dict.fromkeys((folder / ELSEWHERE).read_text(encoding="utf-8").splitlines()))
    return [folder / path for path in listed if (folder / path).exists() and is_own(path)]


def newest_resumable(folder: Path, weights_only: bool = True) -> Path | None:
    """Return the run's resumable checkpoint with the most steps, including those saved on SLURM's time-out signal.

    Raises:
        ValueError: if a checkpoint is damaged.
    """
    steps = {}
    with suppress(FileNotFoundError):  # rank 0 found none to resume from, and is moving them away
        # A job removes its previous checkpoint once all ranks have written the next: of two, the older is complete.
        of_job = sorted(folder.glob(f"{RESUME}/step_*.ckpt"), key=lambda path: int(path.stem.removeprefix("step_")))
        others = sorted(path for pattern in CANDIDATES for path in folder.glob(pattern))
        for path in [*of_job[:1], *others, *saved_elsewhere(folder, weights_only)]:
            from recipes.storage import checkpoints  # imports torch

            if checkpoints.is_resumable(path, checkpoint := checkpoints.load(path, False, weights_only)):
                steps[path] = checkpoint["global_step"]
    return max(steps, key=steps.__getitem__, default=None)


def _ckpt_path(config: Mapping[str, Any]) -> str | None:
    """Return a configuration's ``ckpt_path``, with a ``file://`` URL as the path that fsspec reads it as."""
    path = config.get("ckpt_path")
    return path.removeprefix("file://") if isinstance(path, str) else path


def _check_resumable(path: Path, weights_only: bool) -> None:
    from recipes.storage import checkpoints

    if not checkpoints.is_resumable(path, checkpoints.load(path, False, weights_only)):
        raise ValueError(
            f"ckpt_path={path} has weights but no optimizer state, so training cannot resume from it. Score it with "
            "`slowmo-evaluate`; callbacks=checkpoint saves resumable checkpoints."
        )


def _is_inside(path: str | None, folder: Path) -> bool:
    """Return whether a checkpoint belongs to the current run of a folder, and not to a superseded one."""
    if not path:
        return False
    file, folder = Path(path).resolve(), folder.resolve()
    return file.is_relative_to(folder) and not file.is_relative_to(folder / SUPERSEDED)


def origin(config: Mapping[str, Any]) -> str | None:
    """Return a saved configuration's ``ckpt_path`` if it is another run's, also after the folders have moved."""
    path, folder = _ckpt_path(config), Path(config["run"]["folder"])
    if not path or path == "last":
        return None
    tails = (parent.parts for parent in Path(os.path.normpath(path)).parents if parent.name)
    return path if SUPERSEDED in Path(path).parts or all(folder.parts[-len(tail) :] != tail for tail in tails) else None


def _identity(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that must be equal for two configurations to be the same run."""
    origin = None if _is_inside(_ckpt_path(config), Path(config["run"]["folder"])) else _ckpt_path(config)
    return settings(config) | {key: config.get(key) for key in ("seed", "metric", "mode")} | {"ckpt_path": origin}
