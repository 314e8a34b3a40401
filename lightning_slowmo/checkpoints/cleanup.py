"""Moves and removes each rank's per-worker files as rank 0 has decided, and warns of those that stay."""

import os
import re
import shlex
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from lightning_slowmo.checkpoints.file_names import name_in
from lightning_slowmo.checkpoints.mounts import move
from lightning_slowmo.checkpoints.search import entries, is_absent, size_of, worker_files_of
from lightning_slowmo.checkpoints.worker_files import SUFFIX, _remove_link, worker_folder


@dataclass(frozen=True)
class Change:
    """The checkpoint with a name has gone from one path to another, or was deleted if ``new`` is None."""

    name: str
    old: Path
    new: Path | None


@dataclass
class Cleanup:
    """What all ranks do to their per-worker files before a save.

    Attributes:
        saving: the path of the checkpoint that is being saved.
        changes: the moves and removals.
        elsewhere: the removals of files that rank 0's disk has lost already, but other nodes may have.
        abandoned: the checkpoints whose files rank 0's disk has lost, and that other nodes keep with a warning.
    """

    saving: Path
    changes: list[Change] = field(default_factory=list)
    elsewhere: list[Change] = field(default_factory=list)
    abandoned: list[Path] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.changes or self.elsewhere or self.abandoned)

    def at(self, place: Callable[[Path], str]) -> Cleanup:
        """Return the same changes for a process that keeps the files of each path at another place."""
        changes, elsewhere = (
            [Change(each.name, Path(place(each.old)), each.new and Path(place(each.new))) for each in some]
            for some in (self.changes, self.elsewhere)
        )
        return Cleanup(Path(place(self.saving)), changes, elsewhere, self.abandoned)

    def apply(self, rank: int, processes: int) -> None:
        """Move or remove this process's share of the per-worker files."""
        moved = []  # under a temporary suffix, as the file that one replaces may have to move too
        changes = self.changes + [each for each in self.elsewhere if is_absent(each.old)]  # this node may have a copy
        for change in changes:
            share = (0, 1) if change in self.elsewhere else (rank, processes)  # an earlier job may have had other ranks
            with _warning_of_errors():
                for file in _share(change, *share):
                    if change.new is None:
                        file.unlink(missing_ok=True)
                    else:
                        _remove_link(target := worker_folder(change.new))
                        os.makedirs(target, exist_ok=True)
                        move(file, aside := Path(target, file.name).with_suffix(".moved"))
                        moved.append(aside)
        for file in moved:
            with _warning_of_errors():
                rank_name = file.name.partition(".")[0]
                for replaced in file.parent.glob(f"{rank_name}.*{SUFFIX}"):
                    replaced.unlink()
                move(file, file.with_name(rank_name + SUFFIX))
        in_use = {self.saving, *(each.new for each in changes if each.new)}  # other ranks may be about to write there
        for path in {change.old for change in changes} - in_use:
            folder = Path(worker_folder(path))
            hidden = () if any(path.parent == other.parent for other in in_use) else folder.parents[:2]
            for each in (folder, *hidden):
                with suppress(OSError):  # other ranks still have files there, or have removed the folder
                    each.rmdir()


def _share(change: Change, rank: int, processes: int) -> Iterator[Path]:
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


def describe_leftovers(checkpoints: Iterable[Path], rank: int) -> str:
    """Return a warning of the per-worker files that have no main file on this disk; "" if this rank has none."""
    folders = [Path(worker_folder(path)) for path in checkpoints if is_absent(path)]
    folders = [folder for folder in folders if any(map(size_of, folder.glob(f"rank{rank}[.-]*")))]
    if not folders:
        return ""
    megabytes = sum(size_of(file) for folder in folders for file in entries(folder)) / 1e6
    size = f"{megabytes:.3g} MB" if megabytes < 999 else f"{megabytes / 1e3:.1f} GB"
    others = f" and {len(folders) - 1} more" if len(folders) > 1 else ""
    command = shlex.join(["rm", "-rf", *(str(folder.absolute()) for folder in folders)])
    return (
        f"{size} of per-worker files have no checkpoint on this disk: {folders[0]}{others}. They stay, because their "
        f"checkpoints may be stored elsewhere. If you will not resume from any of them, run on each node: {command}"
    )
