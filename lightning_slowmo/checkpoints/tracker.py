"""Makes the per-worker files follow the checkpoints that Lightning removes, or that a script renames or deletes.

Rank 0 decides, because only its disk has the main files. Each rank then moves or removes its own files, in order with
its asynchronous writes.

A job removes only the files that it has written, those of the resumed run in the folders to which it saves, and those
of checkpoints that ``ModelCheckpoint`` removes. In the following cases the files stay, and one warning gives their size
and the command that removes them:

* Another run has saved the checkpoint, or an earlier job has saved it after the checkpoint from which this job resumes.
* The checkpoint was in a folder that only an earlier job saved to, as when a job resumes from ``version_0/`` and saves
  to ``version_1/``. The warning waits until more than six checkpoints have vanished from such folders.
* More than three checkpoints of earlier jobs vanish between two saves, as when the user archives them.
* More than three checkpoints leave rank 0's disk together with their per-worker files, or any does so from a folder
  that only an earlier job saved to. The other nodes keep theirs.

The rules have these limits:

* The search for copies ends after 5,000 entries of subfolders. A checkpoint whose copy it has not reached counts as
  vanished, even if Lightning has removed the original.
* A job knows only the saves up to the checkpoint from which it resumes. If the previous job saved to temporary folders
  after that, up to four of those saves keep their files on the other nodes, without a warning.
* At a URL, the per-worker files follow only ``ModelCheckpoint``'s own deletions.
"""

import os
import warnings
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_info

from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.checkpoint import KEY, broadcast_object
from lightning_slowmo.checkpoints.checkpoint_io import after_pending_writes, writes_async
from lightning_slowmo.checkpoints.cleanup import Change, Cleanup, describe_leftovers
from lightning_slowmo.checkpoints.fates import Fate, Findings, classify
from lightning_slowmo.checkpoints.file_names import name_in
from lightning_slowmo.checkpoints.search import (
    Copies,
    cached_name_in,
    find_copies,
    is_absent,
    is_export,
    name_of_worker_files,
    names_of_worker_files,
    on_disk,
)
from lightning_slowmo.checkpoints.worker_files import worker_folder
from lightning_slowmo.communication.workers import Workers

MOST_AT_ONCE = 3
"""If more checkpoints of earlier jobs, or more folders, vanish between two saves, their per-worker files all stay.

A script that keeps its newest checkpoints deletes one or two after a save. More may have been archived.
"""


@dataclass
class _Saved:
    """A checkpoint that this run has saved.

    Attributes:
        name: the name that its files contain.
        seen: whether rank 0 has seen its main file.
        had_optimizers: whether that file had the optimizer state then.
        inherited: whether an earlier job has saved it, which this one has resumed.
    """

    name: str
    seen: bool = False
    had_optimizers: bool = False
    inherited: bool = False

    def look_at(self, path: Path) -> None:
        if not self.seen and name_in(path) == self.name:
            self.had_optimizers = not is_export(path)
            self.seen = True


@dataclass
class _Missing:
    """The names of this run's checkpoints that have no copy under their folder, by path. Each kind expires by itself.

    Attributes:
        vanished: those whose per-worker files are still on rank 0's disk.
        exported: those of which weights without optimizer state remain.
        with_folder: those that have left rank 0's disk together with their per-worker files.
    """

    vanished: dict[Path, str] = field(default_factory=dict)
    exported: dict[Path, str] = field(default_factory=dict)
    with_folder: dict[Path, str] = field(default_factory=dict)


class CheckpointTracker:
    """Moves the per-worker files of renamed checkpoints, and removes those of deleted ones.

    A checkpoint keeps its files while a copy, a link or the moved file is anywhere under its folder. Otherwise it has
    *vanished*, unless Lightning has removed or overwritten it, and the files of the last few such checkpoints stay too.
    Older ones lose theirs only if this run has saved them and rank 0 has seen them: a plugin may write the main file
    later, or elsewhere. Each checkpoint lists those of its run, so that a job that resumes it continues the list.
    Checkpoints at a URL are not tracked.

    Args:
        kept: the number of vanished checkpoints whose files stay; None for all.
    """

    def __init__(self, kept: int | None) -> None:
        self._kept = kept
        self._saved: dict[Path, _Saved] = {}
        self._folders: set[Path] = set()  # to which this job saves; a checkpoint may also list those of other runs
        self._vanished: list[str] = []  # their names, the oldest first
        self._removed: list[str] = []  # by Lightning, and not yet broadcast to the other ranks
        self._too_large: set[Path] = set()  # the folders whose search was incomplete at the previous save
        self._has_resumed = False  # since the previous save
        self._has_warned = False

    # Saves and removals -----------------------------------------------------------------------------------------------

    def clean_up(
        self,
        saving: Any,
        io: Any,
        workers: Workers,
        rank: int,
        processes: int,
        own_ranks: Sequence[int | str] = (),
        root: Any = None,
    ) -> str:
        """Collective: apply the removals, renames and deletions since the last call, before any file is written.

        Args:
            saving: path of the main file that is being saved. With None, only Lightning's removals are applied.
            io: Lightning's checkpoint I/O plugin.
            workers: the workers that save together.
            rank: global rank of this process.
            processes: number of processes.
            own_ranks: the ranks in the names of the files that this process writes.
            root: this process's folder for the files that it cannot write beside rank 0's; by default, ``saving``'s.

        Returns:
            Rank 0's path, or the place that stands for it. A path that contains a metric may differ between the ranks.
        """
        cleanup, leftovers = None, list[Path]()
        if rank == 0 and saving is not None and (file := on_disk(saving)):
            cleanup, leftovers = self._plan(file)
        message = None if rank else (str(saving), self._removed, cleanup or None)  # None keeps it short
        place = partial(worker_files.writable_place, io=io, root=root or os.path.dirname(str(saving))) if rank else str
        saving, removed, cleanup = broadcast_object(workers, message)
        self._removed = []
        for path in map(place, {*removed} - {saving}):
            after_pending_writes(io, partial(worker_files.remove, path, io, rank, processes))
            for own_rank in own_ranks:
                after_pending_writes(io, partial(worker_files.remove_unlisted, path, io, own_rank))
        if cleanup:
            after_pending_writes(io, partial(cleanup.at(place).apply, rank, processes))
            leftovers += cleanup.abandoned
        if leftovers:
            after_pending_writes(io, partial(self._warn_once, leftovers, rank))
        return place(saving)

    @property
    def saved(self) -> dict[Path, str]:
        """The names of the run's checkpoints in this job's folders, by path, the oldest first. Only rank 0 has them."""
        return {path: saved.name for path, saved in self._saved.items() if path.parent in self._folders}

    def after_save(self, path: Any, io: Any, name: str) -> None:
        """Look for a main file as soon as it is written: a script may delete it before the next save. Rank 0 only."""
        if file := on_disk(path):
            self._saved[file] = _Saved(name)
            after_pending_writes(io, partial(self._saved[file].look_at, file))

    def remove(self, path: Any, io: Any, remove_main_file: Callable[[Any], None], processes: int) -> None:
        """Remove a checkpoint for Lightning, and its per-worker files unless a copy needs them. Rank 0 only.

        The other ranks remove theirs in the next :meth:`clean_up`.
        """
        keeps_files = self._keeps_files_of(path)
        after_pending_writes(io, partial(remove_main_file, path))
        if keeps_files:
            return
        if file := on_disk(path):
            self._saved.pop(file, None)
        self._removed.append(str(path))
        if not writes_async(io) or processes == 1:
            after_pending_writes(io, partial(worker_files.remove, str(path), io))

    def _keeps_files_of(self, path: Any) -> bool:
        """Return whether the per-worker files outlast a main file that Lightning is about to remove."""
        file = on_disk(path)
        if file is None or not (name := name_of_worker_files(file)):
            return False
        saved = self._saved.get(file) or _Saved(name, seen=True, had_optimizers=not is_export(file))
        saved.look_at(file)
        if not saved.seen:
            return False
        # After an incomplete search, another would prove nothing: the next save decides.
        copies = Copies(is_complete=False) if file.parent in self._too_large else find_copies(file.parent, {file})
        keeps = name in copies.names | copies.exports or not (copies.is_complete and _is_original(file, name))
        if keeps:
            self._saved[file] = _Saved(name, seen=True, had_optimizers=saved.had_optimizers)
        return keeps

    def _warn_once(self, checkpoints: list[Path], rank: int) -> None:
        """Warn of the per-worker files that still have no main file now that the writes and removals are done."""
        if not self._has_warned and (text := describe_leftovers(checkpoints, rank)):
            self._has_warned = True
            warnings.warn(text, stacklevel=1)

    # Resumes ----------------------------------------------------------------------------------------------------------

    def add_list(self, checkpoint: Mapping[str, Any], path: Any) -> None:
        """List this run's checkpoints in one that is about to be written, which is the last entry. Rank 0 only."""
        file, shared = on_disk(path), checkpoint[KEY]
        if file is None or self._kept is None or not shared["worker_files"]:
            return
        saved = {other: each for other, each in self._saved.items() if other != file} | {file: _Saved(shared["name"])}
        rows = [(str(other), each.name, each.seen, each.had_optimizers) for other, each in saved.items()]
        # This must follow the checkpoint's own name, since name_in() returns the first one in a file.
        shared["tracked"] = {"saved": rows, "vanished": [*self._vanished]}

    def continue_list(self, checkpoint: Mapping[str, Any], path: Any) -> None:
        """Take over the list of a checkpoint that is being resumed from a path. Rank 0 only."""
        if not (tracked := checkpoint.get(KEY, {}).get("tracked")):
            return
        rows = tracked["saved"]
        inherited = [(Path(text), _Saved(name, seen, had, inherited=True)) for text, name, seen, had in rows]
        _, resumed = inherited[-1]
        file = on_disk(path)
        if file and any(resumed.name in names_of_worker_files(folder).values() for folder in file.absolute().parents):
            resumed.look_at(file)  # it may have been renamed, or moved into a subfolder
        known = {saved.name for saved in self._saved.values()}
        self._saved = {other: saved for other, saved in inherited if saved.name not in known} | self._saved
        self._vanished = [*dict.fromkeys([*tracked["vanished"], *self._vanished])]
        self._has_resumed = True

    def _locate_inherited(self, names: Mapping[Path, str]) -> None:
        """Find the per-worker files of earlier jobs by their names: the folder may now have another path."""
        claimed = {path for path, saved in self._saved.items() if not saved.inherited or names.get(path) == saved.name}
        unclaimed = {name: path for path, name in names.items() if path not in claimed}
        found = {path: unclaimed.get(saved.name) for path, saved in self._saved.items() if path not in claimed}
        taken = set(found.values())
        self._saved = {
            found.get(path) or path: saved
            for path, saved in self._saved.items()
            if found.get(path) or path not in taken
        }

    def _leftovers_in_other_folders(self) -> list[Path]:
        """Return the vanished checkpoints in folders to which only earlier jobs have saved, if they have piled up.

        Their files stay, because the job that resumes a checkpoint may start another run, such as a fine-tuning.
        """
        absent = {path: saved.name for path, saved in self._saved.items() if is_absent(path)}
        leftovers = []
        for folder in sorted({path.parent for path in absent} - self._folders):
            names = {path: name for path, name in names_of_worker_files(folder).items() if absent.get(path) == name}
            copies = find_copies(folder, ()) if names else Copies()
            leftovers += [path for path, name in names.items() if name not in copies.names]
        return leftovers if len(leftovers) > (self._kept or 0) + MOST_AT_ONCE else []

    # What has happened since the previous save ------------------------------------------------------------------------

    def _plan(self, saving: Path) -> tuple[Cleanup, list[Path]]:
        """Return the moves and removals in this job's folders, and the other paths that lack their main file."""
        for path, each in self._saved.items():
            each.look_at(path)
        # Read before the folders are listed, as a write may end meanwhile.
        being_written = {path for path, saved in self._saved.items() if not (saved.seen or saved.inherited)}
        self._folders = {saving.parent, *(path.parent for path, saved in self._saved.items() if not saved.inherited)}
        by_folder = {folder: names_of_worker_files(folder) for folder in sorted(self._folders)}
        self._locate_inherited({path: name for names in by_folder.values() for path, name in names.items()})
        cleanup, missing = Cleanup(saving), _Missing()
        leftovers = self._leftovers_in_other_folders() if self._has_resumed else []
        self._has_resumed, self._too_large = False, set()
        for folder, names in by_folder.items():
            leftovers += self._survey(folder, names, being_written, cleanup, missing)
        absent = [path for path in self._saved if path not in (saving, *being_written) and is_absent(path)]
        for path in (path for path in absent if is_absent(Path(worker_folder(path)))):
            if path.parent in self._folders:
                missing.with_folder[path] = self._saved[path].name
            else:  # another node may hold these files for the run that has saved them
                cleanup.abandoned.append(path)
                del self._saved[path]
        leftovers += self._give_up_if_many(missing.vanished, only_inherited=True)
        leftovers += self._give_up_if_many(missing.exported, only_inherited=True)
        cleanup.abandoned += self._give_up_if_many(missing.with_folder, only_inherited=False)
        self._expire(missing, cleanup)
        self._follow([*cleanup.elsewhere, *cleanup.changes])
        return cleanup, leftovers

    def _survey(
        self, folder: Path, names: Mapping[Path, str], being_written: set[Path], cleanup: Cleanup, missing: _Missing
    ) -> list[Path]:
        """Add a folder's moves and its missing checkpoints, and return its other paths that lack their main file."""
        saving, leftovers = cleanup.saving, []
        own = {path: saved for path, saved in self._saved.items() if saved.seen and names.get(path) == saved.name}
        own = {path: saved for path, saved in own.items() if path not in being_written}
        stripped = {path for path, saved in own.items() if saved.had_optimizers and is_export(path)}
        displaced = [
            path for path in names if path == saving or path in stripped or cached_name_in(path) != names[path]
        ]
        copies = find_copies(folder, {saving, *being_written}) if displaced else Copies()
        if not copies.is_complete:
            self._too_large.add(folder)
        for path in displaced:
            name = names[path]
            found = Findings(
                is_own=path in own,
                had_optimizers=path in own and own[path].had_optimizers,
                is_stripped=path in stripped,
                is_absent=is_absent(path),
                is_overwritten=path == saving,
                is_link=path == saving and os.path.islink(path),
                has_copy_beside=name in copies.beside,
                has_copy=name in copies.names,
                has_export=name in copies.exports,
                is_search_complete=copies.is_complete,
            )
            match classify(found):
                case Fate.RENAMED:
                    cleanup.changes.append(Change(name, path, copies.beside.pop(name)))
                case Fate.MOVED_AND_REPLACED:
                    cleanup.changes.append(Change(name, path, _set_aside(path, name)))
                case Fate.EXPORTED:
                    missing.exported[path] = name
                case Fate.VANISHED:
                    missing.vanished[path] = name
                case Fate.UNKNOWN:
                    leftovers.append(path)
        return leftovers

    def _give_up_if_many(self, missing: dict[Path, str], only_inherited: bool) -> list[Path]:
        """Stop tracking the checkpoints that are newly missing if there are many, and return their paths."""
        new = [path for path, name in missing.items() if name not in self._vanished]
        new = [path for path in new if self._saved[path].inherited or not only_inherited]
        if len(new) <= MOST_AT_ONCE:
            return []
        for path in new:
            del missing[path], self._saved[path]
        return new

    def _expire(self, missing: _Missing, cleanup: Cleanup) -> None:
        """Remove the files of all but the last missing checkpoints, and keep those from being overwritten."""
        names = {*missing.vanished.values(), *missing.exported.values(), *missing.with_folder.values()}
        # This job may not yet have saved to the folder of an inherited checkpoint, which then was not searched.
        inherited = {saved.name for path, saved in self._saved.items() if saved.inherited and is_absent(path)}
        earlier = [name for name in self._vanished if name in names or name in inherited]
        new = [saved.name for saved in self._saved.values() if saved.name in names]
        self._vanished = [*dict.fromkeys([*earlier, *new])]
        for kind in (missing.vanished, missing.exported):
            expired = self._all_but_the_last(kind)
            for path, name in kind.items():
                if name in expired:
                    rank_zero_info(
                        f"Removing {worker_folder(path)}: its checkpoint has vanished from {path.parent}, and only the "
                        f"last {self._kept} such checkpoints keep their per-worker files. "
                        "keep_vanished_checkpoints=None keeps all."
                    )
                    cleanup.changes.append(Change(name, path, None))
                elif path == cleanup.saving or cached_name_in(path) not in (None, name):
                    cleanup.changes.append(Change(name, path, _set_aside(path, name)))
        expired = self._all_but_the_last(missing.with_folder)
        cleanup.elsewhere = [Change(name, path, None) for path, name in missing.with_folder.items() if name in expired]

    def _all_but_the_last(self, missing: Mapping[Path, str]) -> list[str]:
        """Return the names of the missing checkpoints that have vanished before those whose files stay."""
        names = [name for name in self._vanished if name in missing.values()]
        return [] if self._kept is None else names[: max(0, len(names) - self._kept)]

    def _follow(self, changes: Sequence[Change]) -> None:
        """Track the moved checkpoints under their new paths, and the removed ones no longer."""
        names = {path: saved.name for path, saved in self._saved.items()}
        own = [(change.new, self._saved.pop(change.old)) for change in changes if names.get(change.old) == change.name]
        self._saved |= {new: replace(saved, seen=True) for new, saved in own if new}


def _is_original(path: Path, name: str) -> bool:
    """Return whether a path is the checkpoint with a name itself, and no link to it."""
    return cached_name_in(path) == name and not os.path.islink(path)


def _set_aside(path: Path, name: str) -> Path:
    """Return an unused path for the per-worker files of a checkpoint whose own path is taken by another."""
    return path.with_name(f"{path.name}-{zlib.crc32(name.encode()):08x}")
