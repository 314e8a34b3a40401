"""Replaces files by renaming them, and by copying on a mount that cannot rename, such as a bucket.

On such a mount:

* A checkpoint that replaces another is written twice: first as its spare, which a resume reads after a kill.
* Without the permission to delete and overwrite, the first save leaves a ``.part`` file behind, and no checkpoint can
  be replaced.
* With ``save_last="link"``, Lightning copies the file with its permissions, which a bucket may refuse under any
  strategy.
* Rank 0 copies all shards of a sharded folder into place, which is slow for a large model.
* A recipe cannot lock its folder, and warns that a second run in it goes unnoticed. Each of its processes writes a log
  of its own beside ``train.log``, and ``metrics.csv`` is rewritten as it grows.
"""

import errno
import io
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from tempfile import gettempdir
from typing import IO, Any

from lightning_slowmo.checkpoints.spares import is_whole, spare_of

UNSUPPORTED = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP}
"""The errors with which a file system says that it lacks an operation."""

REFUSED = UNSUPPORTED | {errno.EXDEV, errno.EPERM, errno.EACCES, errno.EBUSY, errno.EMFILE}
"""The errors of a rename after which a copy may succeed. A bucket may answer the rename of a folder with the last."""

COPY_BYTES, WRITE_BEHIND_BYTES = 2**20, 2**23

_without_rename: set[int] = set()  # the devices that rename no file


class _WriteBehind(io.BufferedWriter):
    """A file that goes to the disk while it is written, and leaves the page cache once it is there.

    Otherwise a checkpoint first takes its size in fresh memory, and the disk starts only at the final flush.
    """

    _since_advice = 0

    def write(self, data: Any) -> int:
        written = super().write(data)
        self._since_advice += written
        if self._since_advice >= WRITE_BEHIND_BYTES and sys.platform == "linux":
            self._since_advice = 0
            with suppress(OSError):  # a mount need not take advice
                os.posix_fadvise(self.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return written


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Open a temporary file that replaces a path at the end of this context. An error in it leaves the path intact.

    The file is beside the path. Once its mount is known to lack renames, it is in the temporary folder instead.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    device = path.parent.stat().st_dev
    folder = Path(gettempdir()) if device in _without_rename else path.parent
    # Lightning takes any name that contains "hpc_ckpt_" for a checkpoint. Several nodes may write to one path.
    partial = folder / f"{path.stem.replace('ckpt', '')[:40]}.{token_hex(4)}.part"
    try:
        with _WriteBehind(partial.open("xb", buffering=0)) as file:
            yield file
            _flush(file)
        if not rename(partial, path):
            if is_whole(path):  # otherwise a spare may be all that an earlier kill has left
                copy(partial, spare_of(path))
            copy(partial, path)
            with suppress(OSError):
                spare_of(path).unlink()
    finally:
        with suppress(OSError):  # it has been renamed, or the mount forbids deletions
            partial.unlink()


def rename(source: Path, target: Path) -> bool:
    """Rename a file or a folder, and return whether its mount allows that."""
    try:
        os.replace(source, target)
    except OSError as error:
        if error.errno not in REFUSED:
            raise
        if error.errno in UNSUPPORTED and source.is_file():  # some mounts rename files, but no folders
            _without_rename.add(target.parent.stat().st_dev)
        return False
    return True


def move(source: Path, target: Path) -> None:
    """Rename a file or a folder, or else copy and remove it."""
    if rename(source, target):
        return
    if source.is_dir() and not source.is_symlink():
        target.mkdir(exist_ok=True)
        for entry in sorted(source.iterdir()):
            move(entry, target / entry.name)
        with suppress(FileNotFoundError):  # a bucket's folder vanishes with its last file
            source.rmdir()
    else:
        copy(source, target)
        source.unlink()


def copy(source: Path, target: Path) -> None:
    """Copy a file's content in one pass, which is the only way of writing that all mounts support."""
    with source.open("rb") as reader:
        with suppress(OSError):  # a mount may allow only overwriting; that would change memory maps of the old file
            target.unlink()
        with target.open("wb") as writer:
            shutil.copyfileobj(reader, writer, COPY_BYTES)
            _flush(writer)


def _flush(file: IO[bytes]) -> None:
    """Write a file through to its disk, if its file system can do that before the file is closed."""
    file.flush()
    try:
        os.fsync(file.fileno())
    except OSError as error:
        if error.errno not in {*UNSUPPORTED, errno.EINVAL}:
            raise
