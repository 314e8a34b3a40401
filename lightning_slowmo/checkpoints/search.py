"""Finds the checkpoints on rank 0's disk and their per-worker folders, by the names that both contain."""

import os
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import Any

from lightning_slowmo.checkpoints.checkpoint_io import is_local
from lightning_slowmo.checkpoints.exports import lacks_optimizers
from lightning_slowmo.checkpoints.file_names import name_in
from lightning_slowmo.checkpoints.spares import PARTIAL, is_spare
from lightning_slowmo.checkpoints.worker_files import EXTENSION, HIDDEN, SUFFIX, worker_folder

MOST_ENTRIES = 5000
"""The number of entries of subfolders after which a search ends: a checkpoint's folder may also hold a data set."""

Version = tuple[int, int, int, int]
"""The inode, the size and the times of a file, which change whenever it is written."""


@dataclass
class Copies:
    """The checkpoints under a folder that have no per-worker files of their own.

    Attributes:
        beside: those that are files of the folder itself, by name.
        names: the names of all, also of those in subfolders and behind links.
        exports: the names in files without optimizer state, which the two attributes above leave out.
        is_complete: whether every subfolder was searched.
    """

    beside: dict[str, Path] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    exports: set[str] = field(default_factory=set)
    is_complete: bool = True


def find_copies(folder: Path, excluded: Collection[Path]) -> Copies:
    """Search a folder, level by level, without the excluded paths and the links to them.

    A file that is no checkpoint and has not changed since the previous search costs a single system call.
    """
    found, folders, searched = Copies(), deque([folder]), 0
    targets = {os.path.join(os.path.realpath(path.parent), path.name) for path in excluded}
    while folders:
        current = folders.popleft()
        is_top = current == folder
        for entry in _scan(current):
            searched += not is_top
            if searched > MOST_ENTRIES:
                found.is_complete = False
                return found
            if entry.name.endswith((".part", PARTIAL, EXTENSION)) or is_spare(entry.name):
                continue
            if not (name := cached_name_in(entry.path)):
                if _is_subfolder(entry) and current / entry.name not in excluded:
                    folders.append(current / entry.name)
                continue
            path = current / entry.name
            if path in excluded or name == name_of_worker_files(path) or os.path.realpath(path) in targets:
                continue
            if is_export(path):
                found.exports.add(name)
                continue
            found.names.add(name)
            if is_top and not os.path.islink(path):
                found.beside[name] = path
    return found


def _scan(folder: Path) -> list[os.DirEntry[str]]:
    """Return a folder's entries in order, with their file types; none if it cannot be read."""
    with suppress(OSError), os.scandir(folder) as listing:
        return sorted(listing, key=attrgetter("name"))
    return []


def _is_subfolder(entry: os.DirEntry[str]) -> bool:
    try:
        return entry.is_dir(follow_symlinks=False)
    except OSError:
        return False


def name_of_worker_files(path: Path) -> str | None:
    """Return the name in the per-worker folder of a path. If a kill has left two, the main file's counts."""
    names = [*dict.fromkeys(filter(None, map(cached_name_in, worker_files_of(path))))]
    own = cached_name_in(path) if len(names) > 1 else None
    return own if own in names else next(iter(names), None)


def names_of_worker_files(folder: Path) -> dict[Path, str]:
    """Return the name in each per-worker folder, by the path of its checkpoint."""
    paths = (folder / entry.stem for entry in entries(folder / HIDDEN))
    return {path: name for path in paths if (name := name_of_worker_files(path))}


def on_disk(path: Any) -> Path | None:
    """Return a path on a mounted file system; None for a URL. A relative one stays so, as nodes may differ."""
    text = str(path).removeprefix("file://")
    return Path(os.path.expanduser(text)) if is_local(text) else None


def is_absent(path: Path) -> bool:
    """Return whether the file system reports that a path does not exist, as opposed to failing."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def entries(folder: Path) -> list[Path]:
    """Return a folder's entries in order; none if it cannot be read."""
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []


def size_of(file: Path) -> int:
    """Return a file's bytes; 0 if it cannot be read."""
    with suppress(OSError):
        return file.stat().st_size
    return 0


def worker_files_of(path: Path) -> list[Path]:
    """Return the per-worker files of a path. Those in a linked folder belong to another one."""
    folder = Path(worker_folder(path))
    return [] if os.path.islink(folder) else [file for file in entries(folder) if file.suffix == SUFFIX]


def cached_name_in(path: Path | str) -> str | None:
    """Return :func:`name_in`, without opening all the unchanged files of a folder at every save."""
    version = _version_of(path)
    return _read_once(name_in, str(path), version) if version else None


def is_export(path: Path) -> bool:
    """Return whether a path is a file of ``torch.save`` without optimizer state, from which no resume is exact."""
    version = _version_of(path)
    return version is not None and os.path.isfile(path) and _read_once(lacks_optimizers, str(path), version)


def _version_of(path: Path | str) -> Version | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


@lru_cache(maxsize=2**17)
def _read_once(read: Callable[[Path], Any], path: str, version: Version) -> Any:
    return read(Path(path))
