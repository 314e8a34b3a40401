"""Gives a folder to one process at a time. The operating system releases the lock however the process ends."""

from __future__ import annotations

import fcntl
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

LOCK = ".lock"

WAIT_SECONDS = 2
"""Time to wait for the lock, which :func:`is_held` takes for a moment."""


class FolderInUse(RuntimeError):
    """Another live process holds the folder."""


@contextmanager
def holding(folder: str | Path) -> Iterator[None]:
    """Hold a folder in this context. Warns if its file system has no locks.

    Raises:
        FolderInUse: if another process holds it.
    """
    Path(folder).mkdir(parents=True, exist_ok=True)
    with Path(folder, LOCK).open("a") as file:
        try:
            _acquire(file)
        except BlockingIOError:
            raise FolderInUse(
                f"{folder} is in use by another process. Wait for it to end, stop it, or choose another folder."
            ) from None
        except OSError as error:  # such as Lustre without the mount option flock
            warnings.warn(f"{folder} cannot be locked ({error}): a second run in it goes unnoticed.", stacklevel=1)
        try:
            yield
        finally:
            with suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_UN)  # forked DataLoader workers may keep the file open


def _acquire(file: IO[str]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def is_held(folder: Path) -> bool:
    """Return whether a live process holds a folder."""
    try:
        with (folder / LOCK).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
