"""Classifies a checkpoint whose per-worker files no longer belong to the main file at its path. It reads no file.

An export without the optimizer state does not count as a copy. If its checkpoint is deleted, the per-worker files stay
until three newer checkpoints have been exported and deleted too.

If checkpoints are saved to a temporary folder, or their whole folder is removed, the other nodes keep the files of the
last three, and remove older ones. The emptied folders stay.
"""

from dataclasses import dataclass
from enum import Enum, auto


@dataclass(frozen=True, kw_only=True)
class Findings:
    """What rank 0 has found of such a checkpoint, before a save.

    Attributes:
        is_own: whether this run has saved it, and rank 0 has seen its main file.
        had_optimizers: whether it is this run's own, and that file had the optimizer state then.
        is_stripped: whether that state has since been removed from the file at its path.
        is_absent: whether nothing is at its path.
        is_overwritten: whether the save that begins now writes to its path.
        is_link: whether that save replaces a link.
        has_copy_beside: whether it is in another file of the same folder.
        has_copy: whether it is in any file under the folder, or behind a link there.
        has_export: whether its weights are in a file without optimizer state under the folder.
        is_search_complete: whether all subfolders were searched for those files.
    """

    is_own: bool = False
    had_optimizers: bool = False
    is_stripped: bool = False
    is_absent: bool = False
    is_overwritten: bool = False
    is_link: bool = False
    has_copy_beside: bool = False
    has_copy: bool = False
    has_export: bool = False
    is_search_complete: bool = True


class Fate(Enum):
    """What has happened to the checkpoint, and what follows for its per-worker files."""

    RENAMED = auto()
    """It has another name in the same folder. The files take that name."""
    MOVED = auto()
    """It is elsewhere under the folder, and nothing has taken its path. The files stay."""
    MOVED_AND_REPLACED = auto()
    """It is elsewhere under the folder, and another file takes its path. The files are set aside."""
    EXPORTED = auto()
    """Only its weights remain. The files stay while it is among the last few exported checkpoints."""
    VANISHED = auto()
    """This run has saved it, and no copy was found. The files stay while it is among the last few vanished ones."""
    OVERWRITTEN = auto()
    """The save that begins now replaces it, together with its files."""
    UNKNOWN = auto()
    """It may be stored anywhere. The files stay, with a warning if nothing is at its path."""


def classify(found: Findings) -> Fate:
    """Return the fate of a checkpoint. The first case that applies decides."""
    if found.has_copy_beside:
        return Fate.RENAMED
    if found.has_copy or (found.has_export and not found.had_optimizers):  # then the export may be all that was saved
        return Fate.MOVED if found.is_absent and not found.is_overwritten else Fate.MOVED_AND_REPLACED
    if found.has_export or (found.is_stripped and not found.is_overwritten):
        return Fate.EXPORTED
    may_outlast_save = found.is_overwritten and (found.is_link or not found.is_search_complete)
    if found.is_own and (found.is_absent or may_outlast_save):
        return Fate.VANISHED
    return Fate.OVERWRITTEN if found.is_overwritten else Fate.UNKNOWN
