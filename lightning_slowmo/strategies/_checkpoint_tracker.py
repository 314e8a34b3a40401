"""Makes the per-worker files follow the checkpoints that a script renames or deletes by itself.

Rank 0 decides, because only its disk has the main files. Each rank then moves or removes its own files, in order with
its asynchronous writes.
"""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine._checkpoint_names import name_in
from lightning_slowmo.engine.checkpoint import broadcast_object
from lightning_slowmo.engine.checkpoint_io import is_local
from lightning_slowmo.engine.worker_files import HIDDEN, SUFFIX, _remove_link, worker_folder
from lightning_slowmo.strategies.lightning_patches import after_pending_writes


@dataclass
class _Saved:
    """A checkpoint that this run has saved, and whether rank 0 has seen its main file."""

    name: str
    seen: bool = False

    def look_at(self, path: Path) -> None:
        self.seen = self.seen or name_in(path) == self.name


@dataclass(frozen=True)
class _Change:
    """The checkpoint with a name has gone from one path to another, or was deleted if ``new`` is None."""

    name: str
    old: Path
    new: Path | None


class CheckpointTracker:
    """Moves the per-worker files of renamed checkpoints, and removes those of deleted ones.

    A checkpoint counts as deleted only if this run has saved it, rank 0 has seen it, and no file in its folder has its
    content any more. Absence alone proves nothing: a plugin may write the main file later, or elsewhere. Checkpoints
    at a URL are not tracked.
    """

    def __init__(self) -> None:
        self._saved: dict[Path, _Saved] = {}
        self._leftovers: list[Path] = []
        self._has_warned = False

    def before_save(self, path: Any, io: Any, workers: Workers, rank: int, processes: int) -> None:
        """Collective: apply the renames and deletions since the last save, before per-worker files are written.

        Args:
            path: path of the main file that is being saved.
            io: Lightning's checkpoint I/O plugin.
            workers: the workers that save together.
            rank: global rank of this process.
            processes: number of processes.
        """
        self.apply(broadcast_object(workers, self.find(path, rank)), io, rank, processes)

    def find(self, path: Any, rank: int) -> tuple[list[_Change], Path] | None:
        """Return on rank 0 what all ranks must :meth:`apply` before a save, or None, which is a short message."""
        saving = _on_disk(path)
        if rank != 0 or saving is None:
            return None
        changes, self._leftovers = self._find_changes(saving)
        return (changes, saving) if changes else None

    def apply(self, found: tuple[list[_Change], Path] | None, io: Any, rank: int, processes: int) -> None:
        """Move and remove this rank's files, given rank 0's result of :meth:`find`."""
        if found:
            after_pending_writes(io, partial(_apply, *found, rank, processes))
        leftovers, self._leftovers = self._leftovers, []
        if leftovers:
            after_pending_writes(io, partial(self._warn_once, leftovers))

    def after_save(self, path: Any, io: Any, name: str) -> None:
        """Look for a main file as soon as it is written: a script may delete it before the next save. Rank 0 only."""
        if file := _on_disk(path):
            self._saved[file] = _Saved(name)
            after_pending_writes(io, partial(self._saved[file].look_at, file))

    def _find_changes(self, saving: Path) -> tuple[list[_Change], list[Path]]:
        """Return the renames and deletions in this run's folders, and the other paths that lack their main file."""
        for path, each in self._saved.items():
            each.look_at(path)
        # Read before the folders are listed, as a write may end meanwhile.
        unseen = {path for path, saved in self._saved.items() if not saved.seen}
        changes: list[_Change] = []
        leftovers = []
        for folder in sorted({path.parent for path in (saving, *self._saved)}):
            names = _names_of_worker_files(folder)
            displaced = {path: name for path, name in names.items() if _cached_name_in(path) != name}
            renamed = _without_worker_files(folder, names, {saving, *unseen}) if displaced else {}
            for path, name in displaced.items():
                saved = None if path in unseen else self._saved.get(path)
                if name in renamed:
                    changes.append(_Change(name, path, renamed.pop(name)))
                elif saved and saved.name == name and _is_absent(path):
                    changes.append(_Change(name, path, None))
                elif path != saving:
                    leftovers.append(path)
        own = [change for change in changes if self._saved.pop(change.old, None)]
        self._saved |= {change.new: _Saved(change.name, seen=True) for change in own if change.new}
        return changes, leftovers

    def _warn_once(self, absent: list[Path]) -> None:
        """Warn of the per-worker files that still have no main file now that rank 0's writes and removals are done."""
        if self._has_warned:
            return
        folders = [Path(worker_folder(path)) for path in absent if _is_absent(path)]
        folders = [folder for folder in folders if any(map(_size, folder.glob("rank0*")))]
        if folders:
            self._has_warned = True
            megabytes = sum(_size(file) for folder in folders for file in _entries(folder)) / 1e6
            size = f"{megabytes:.3g} MB" if megabytes < 999 else f"{megabytes / 1e3:.1f} GB"
            others = f" and {len(folders) - 1} more" if len(folders) > 1 else ""
            warnings.warn(
                f"{size} of per-worker files have no checkpoint on this disk: {folders[0]}{others}. They stay, because "
                "their checkpoints may be stored elsewhere. Remove the folders of those that you have deleted.",
                stacklevel=1,
            )


def _names_of_worker_files(folder: Path) -> dict[Path, str]:
    """Return the name in each per-worker folder, by the path of its checkpoint."""
    names = {}
    for entry in _entries(folder / HIDDEN):
        path = folder / entry.stem
        if name := next(filter(None, map(_cached_name_in, _worker_files(path))), None):
            names[path] = name
    return names


def _without_worker_files(folder: Path, names: dict[Path, str], being_written: set[Path]) -> dict[str, Path]:
    """Return the complete checkpoints whose name differs from that of their per-worker files in ``names``, by name."""
    found = {}
    for path in _entries(folder):
        if path in being_written or path.suffix in (".part", ".partial") or os.path.islink(path):
            continue
        if (name := _cached_name_in(path)) and name != names.get(path):
            found[name] = path
    return found


def _apply(changes: list[_Change], saving: Path, rank: int, processes: int) -> None:
    """Move or remove this process's share of the per-worker files."""
    moved = []  # under a temporary suffix, as the file that one replaces may have to move too
    for change in changes:
        with _warning_of_errors():
            for file in _share(change, rank, processes):
                if change.new is None:
                    file.unlink(missing_ok=True)
                else:
                    _remove_link(target := worker_folder(change.new))
                    os.makedirs(target, exist_ok=True)
                    moved.append(file.replace(Path(target, file.name).with_suffix(".moved")))
    for file in moved:
        with _warning_of_errors():
            file.replace(file.with_suffix(SUFFIX))
    in_use = {saving, *(change.new for change in changes)}  # other ranks may be about to write to these folders
    for path in {change.old for change in changes} - in_use:
        with suppress(OSError):  # other ranks still have files there, or have removed the folder
            os.rmdir(worker_folder(path))


def _share(change: _Change, rank: int, processes: int) -> Iterator[Path]:
    """Yield the files that this process must change, unless a later save has replaced them."""
    for file in _worker_files(change.old):
        number = re.match(r"rank(\d+)", file.name)
        if number and int(number[1]) % processes == rank and name_in(file) == change.name:
            yield file


@contextmanager
def _warning_of_errors() -> Iterator[None]:
    """Keep a file that cannot be changed from ending training."""
    try:
        yield
    except OSError as error:
        warnings.warn(f"A per-worker file of a renamed or deleted checkpoint stays where it is: {error}", stacklevel=1)


def _on_disk(path: Any) -> Path | None:
    """Return a path on a mounted file system; None for a URL. A relative one stays so, as nodes may differ."""
    text = str(path).removeprefix("file://")
    return Path(os.path.expanduser(text)) if is_local(text) else None


def _is_absent(path: Path) -> bool:
    """Return whether the file system reports that a path does not exist, as opposed to failing."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _entries(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []


def _size(file: Path) -> int:
    with suppress(OSError):
        return file.stat().st_size
    return 0


def _worker_files(path: Path) -> list[Path]:
    """Return the per-worker files of a path. Those in a linked folder belong to another one."""
    folder = Path(worker_folder(path))
    return [] if os.path.islink(folder) else [file for file in _entries(folder) if file.suffix == SUFFIX]


def _cached_name_in(path: Path) -> str | None:
    """Return :func:`name_in`, without opening all the unchanged checkpoints of a folder at every save."""
    with suppress(OSError):
        status = path.stat()
        return _name_in_version(path, (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return None


@lru_cache(maxsize=2**16)
def _name_in_version(path: Path, version: tuple[int, ...]) -> str | None:
    return name_in(path)
