"""Makes the per-worker files follow the checkpoints that a script renames or deletes by itself.

Rank 0 decides, because only its disk has the main files. Each rank then moves or removes its own files, in order with
its asynchronous writes.
"""

from __future__ import annotations

import os
import re
import warnings
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_info

from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine._checkpoints.checkpoint import broadcast_object
from lightning_slowmo.engine._checkpoints.file_names import name_in
from lightning_slowmo.engine._checkpoints.worker_files import SUFFIX, _remove_link, worker_folder
from lightning_slowmo.strategies._fit.checkpoint_search import (
    Copies,
    cached_name_in,
    entries,
    find_copies,
    is_absent,
    name_of_worker_files,
    names_of_worker_files,
    on_disk,
    size_of,
    worker_files_of,
)
from lightning_slowmo.strategies._lightning.lightning_patches import after_pending_writes

KEPT = 3
"""The default of ``keep_vanished_checkpoints``."""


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

    A checkpoint keeps its files while a copy, a link or the moved file is anywhere under its folder. Otherwise it has
    *vanished*, unless Lightning has removed or overwritten it, and the files of the last few such checkpoints stay too.
    Older ones lose theirs only if this run has saved them and rank 0 has seen them: a plugin may write the main file
    later, or elsewhere. Checkpoints at a URL are not tracked.

    Args:
        kept: the number of vanished checkpoints whose files stay; None for all.
    """

    def __init__(self, kept: int | None = KEPT) -> None:
        if kept is not None:
            check_integer("keep_vanished_checkpoints, if not None,", kept, 0)
        self._kept = kept
        self._saved: dict[Path, _Saved] = {}
        self._vanished: list[str] = []  # their names, the oldest first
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
        saving = on_disk(path)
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
        if file := on_disk(path):
            self._saved[file] = _Saved(name)
            after_pending_writes(io, partial(self._saved[file].look_at, file))

    def keeps_files_of(self, path: Any) -> bool:
        """Return whether the per-worker files outlast a main file that Lightning is about to remove. Rank 0 only."""
        file = on_disk(path)
        if file is None or not (name := name_of_worker_files(file)):
            return False
        saved = self._saved.get(file, _Saved(name, seen=True))
        saved.look_at(file)
        if not saved.seen:
            return False
        copies = find_copies(file.parent, {file})
        keeps = name in copies.names or not (copies.is_complete and _is_original(file, name))
        if keeps:
            self._saved[file] = _Saved(name, seen=True)
        return keeps

    def _find_changes(self, saving: Path) -> tuple[list[_Change], list[Path]]:
        """Return the moves and removals in this run's folders, and the other paths that lack their main file."""
        for path, each in self._saved.items():
            each.look_at(path)
        # Read before the folders are listed, as a write may end meanwhile.
        unseen = {path for path, saved in self._saved.items() if not saved.seen}
        changes: list[_Change] = []
        vanished: dict[Path, str] = {}
        leftovers = []
        for folder in sorted({path.parent for path in (saving, *self._saved)}):
            names = names_of_worker_files(folder)
            displaced = {path: name for path, name in names.items() if path == saving or cached_name_in(path) != name}
            copies = find_copies(folder, {saving, *unseen}) if displaced else Copies()
            for path, name in displaced.items():
                is_own = path not in unseen and path in self._saved and self._saved[path].name == name
                has_vanished = is_absent(path) or (path == saving and (path.is_symlink() or not copies.is_complete))
                if name in copies.beside:
                    changes.append(_Change(name, path, copies.beside.pop(name)))
                elif name in copies.names:
                    is_taken = path == saving or not is_absent(path)
                    changes += [_Change(name, path, _set_aside(path, name))] if is_taken else []
                elif is_own and has_vanished:
                    vanished[path] = name
                elif path != saving:
                    leftovers.append(path)
        changes += self._expire(vanished, saving)
        own = [change for change in changes if self._saved.pop(change.old, None)]
        self._saved |= {change.new: _Saved(change.name, seen=True) for change in own if change.new}
        return changes, leftovers

    def _expire(self, vanished: dict[Path, str], saving: Path) -> Iterator[_Change]:
        """Remove the files of all but the last vanished checkpoints, and keep those from being overwritten."""
        in_order = [*self._vanished, *(saved.name for saved in self._saved.values())]
        self._vanished = [name for name in dict.fromkeys(in_order) if name in vanished.values()]
        expired = [] if self._kept is None else self._vanished[: max(0, len(self._vanished) - self._kept)]
        for path, name in vanished.items():
            if name in expired:
                rank_zero_info(
                    f"Removing {worker_folder(path)}: its checkpoint has vanished from {path.parent}, and only the "
                    f"last {self._kept} such checkpoints keep their per-worker files. "
                    "keep_vanished_checkpoints=None keeps all."
                )
                yield _Change(name, path, None)
            elif path == saving:
                yield _Change(name, path, _set_aside(path, name))

    def _warn_once(self, absent: list[Path]) -> None:
        """Warn of the per-worker files that still have no main file now that rank 0's writes and removals are done."""
        if self._has_warned:
            return
        folders = [Path(worker_folder(path)) for path in absent if is_absent(path)]
        folders = [folder for folder in folders if any(map(size_of, folder.glob("rank0*")))]
        if folders:
            self._has_warned = True
            megabytes = sum(size_of(file) for folder in folders for file in entries(folder)) / 1e6
            size = f"{megabytes:.3g} MB" if megabytes < 999 else f"{megabytes / 1e3:.1f} GB"
            others = f" and {len(folders) - 1} more" if len(folders) > 1 else ""
            warnings.warn(
                f"{size} of per-worker files have no checkpoint on this disk: {folders[0]}{others}. They stay, because "
                "their checkpoints may be stored elsewhere. Remove the folders of those that you have deleted.",
                stacklevel=1,
            )


def _is_original(path: Path, name: str) -> bool:
    """Return whether a path is the checkpoint with a name itself, and no link to it."""
    return cached_name_in(path) == name and not os.path.islink(path)


def _set_aside(path: Path, name: str) -> Path:
    """Return an unused path for the per-worker files of a checkpoint whose own path is taken by another."""
    return path.with_name(f"{path.name}-{zlib.crc32(name.encode()):08x}")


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
    for file in worker_files_of(change.old):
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
