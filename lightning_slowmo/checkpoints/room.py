"""Makes room for a main file on a full disk, at the cost of the per-worker files of earlier checkpoints."""

import errno
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_slowmo.checkpoints.search import entries, name_of_worker_files, on_disk, size_of, worker_files_of

GROWTH = 1.1
"""The factor by which a main file may be larger than the earlier ones of its run."""


def tells_of_full_disk(error: str) -> bool:
    """Return whether an error's text has that cause. Plugins and ``torch.distributed.checkpoint`` wrap the OSError."""
    return any(os.strerror(number) in error for number in (errno.ENOSPC, errno.EDQUOT))


def make_room(path: Any, earlier: Mapping[Path, str]) -> list[Path]:
    """Remove the per-worker files of as few checkpoints as make room for another, and return these checkpoints.

    Nothing is removed if that would not be enough, since the run then has to resume from one of them.

    Args:
        path: the main file to be written. The checkpoint that it replaces is the first to lose its files.
        earlier: the names of the run's checkpoints by path, the oldest first. Another run may have overwritten one.
    """
    if (file := on_disk(path)) is None or not file.parent.exists():
        return []
    disk = file.parent.stat().st_dev
    checkpoints = [each for each in dict.fromkeys([file, *earlier]) if each.exists() and each.stat().st_dev == disk]
    needed = max(map(_size_of_checkpoint, checkpoints), default=0)
    free = shutil.disk_usage(file.parent).free
    chosen = []
    for each in filter(worker_files_of, checkpoints):
        if free < GROWTH * needed and (each == file or name_of_worker_files(each) == earlier[each]):
            chosen.append(each)
            free += sum(map(size_of, worker_files_of(each)))
    if free < needed:
        return []
    for each in chosen:
        for worker_file in worker_files_of(each):
            with suppress(OSError):
                worker_file.unlink()
    return chosen


def _size_of_checkpoint(path: Path) -> int:
    return sum(map(size_of, entries(path) if path.is_dir() else [path]))
