"""Finds the checkpoints of a run and the run of a checkpoint."""

from pathlib import Path

from recipes.storage import checkpoints
from recipes.storage.migrations.folders import HPARAMS, UNRESOLVED
from recipes.storage.run_folder import CHECKPOINTS, CONFIG, ELSEWHERE, saved_elsewhere

FINAL = ("weights.ckpt", "final_weights.ckpt")
"""The name of the final weights in ``checkpoints/``, and their name if a callback keeps its best weights there."""

_MARKS = (CONFIG, HPARAMS, UNRESOLVED)
"""The files of which a run's folder has at least one."""

_SUBFOLDERS = (CHECKPOINTS, "csv", "tensorboard", "lightning_logs")
"""The subfolders of a run in which the recipes' and Lightning's callbacks save by default."""


def is_run(folder: Path) -> bool:
    """Return whether a folder has the configuration of a run."""
    return any((folder / name).is_file() for name in _MARKS)


def is_checkpoint(path: Path) -> bool:
    """Return whether a path names one checkpoint. A sharded one is a directory."""
    return path.is_file() or path.suffix == ".ckpt"


def run_of(path: Path) -> Path | None:
    """Return the folder of the run that a path is or belongs to; None if there is none.

    A path does not belong to a run just because it lies somewhere below it, as in a folder of downloads.
    """
    path = path.resolve()
    folder = next(filter(is_run, (path, *path.parents)), None)
    if folder in (None, path):
        return folder
    listed = (folder / ELSEWHERE).read_text(encoding="utf-8").splitlines() if (folder / ELSEWHERE).is_file() else []
    is_listed = any(path in (folder / each, (folder / each).parent) for each in listed)
    is_beside = path.parent == folder and is_checkpoint(path)
    return folder if is_listed or is_beside or path.relative_to(folder).parts[0] in _SUBFOLDERS else None


def select_checkpoints(path: Path, last: int, weights_only: bool = True) -> list[Path]:
    """Return the checkpoints to evaluate, oldest first.

    Args:
        path: a run's folder, its ``checkpoints`` folder, or one checkpoint.
        last: number of checkpoints, counted back from the newest one or from the one that ``path`` names. Files of
            the same step count once, and saved averages do not count.
        weights_only: as for :func:`recipes.storage.checkpoints.load`.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if there are too few checkpoints, or one is damaged.
    """
    if not path.exists():
        raise FileNotFoundError(f"{path} does not exist.")
    named = is_checkpoint(path)
    if named and last == 1:
        return [path]
    folder = path.parent if named else path / CHECKPOINTS if (path / CHECKPOINTS).is_dir() else path
    files = [*sorted(folder.glob("*.ckpt")), *([] if named else saved_elsewhere(path, weights_only))]
    preferred = [*(folder / name for name in FINAL if folder / name in files), *([path] if named else [])]
    by_step = {}
    for file in [*(each for each in files if each not in preferred), *preferred]:
        checkpoint = checkpoints.load(file, tensors=False, weights_only=weights_only)
        if "global_step" in checkpoint and checkpoints.AVERAGED not in checkpoint:
            by_step[checkpoint["global_step"]] = file
    found = [by_step[step] for step in sorted(by_step)]
    if named and path in found:
        found = found[: found.index(path) + 1]
    if not found:
        raise ValueError(f"{folder} has no checkpoints. Give the folder of a run or a sweep that has saved weights.")
    if len(found) < last:
        raise ValueError(
            f"--average {last} needs {last} checkpoints of different steps, but {folder} has {len(found)}. Train with "
            f"callbacks=average callbacks.epochs.save_top_k={last}, or average fewer."
        )
    return found[-last:]
