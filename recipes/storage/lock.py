"""Gives a folder to one process at a time. The operating system releases the lock however the process ends.

``filelock`` serves only where ``fcntl`` is missing, because it has no shared lock. Without one, two processes that look
at a folder would take each other for its holder, and NFS would refuse the lock to a process that only reads.
"""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from recipes.storage._appends import REFUSED

try:
    import fcntl
except ImportError:  # Windows
    import filelock

    fcntl = None  # type: ignore[assignment]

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
    with ExitStack() as held:
        try:
            descriptor = held.enter_context(_opened(Path(folder, LOCK), os.O_WRONLY | os.O_CREAT))
            _acquire(descriptor)
        except BlockingIOError:
            raise FolderInUse(
                f"{folder} is in use by another process. Wait for it to end, stop it, or choose another folder."
            ) from None
        except OSError as error:  # such as Lustre without the mount option flock, or a bucket
            if error.filename and error.errno not in REFUSED:  # the folder is read-only, or another user's
                raise
            warnings.warn(f"{folder} cannot be locked ({error}): a second run in it goes unnoticed.", stacklevel=1)
        yield


def is_held(folder: Path) -> bool:
    """Return whether a live process holds a folder."""
    try:
        with _opened(folder / LOCK, os.O_RDONLY) as descriptor:
            _lock(descriptor, shared=True)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


@contextmanager
def _opened(path: Path, flags: int) -> Iterator[int]:
    """Open a lock file, and release its lock at the end: forked DataLoader workers may keep the file open."""
    descriptor = os.open(path, flags, 0o666)
    try:
        yield descriptor
    finally:
        with suppress(OSError):
            _unlock(descriptor)
        with suppress(OSError):  # a bucket may refuse only now to write to an existing file; nothing was written
            os.close(descriptor)


def _acquire(descriptor: int) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            _lock(descriptor, shared=False)
            return
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def _lock(descriptor: int, shared: bool) -> None:
    """Lock an open file, or raise a BlockingIOError if another process has locked it."""
    if fcntl is not None:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    elif not filelock.lock_descriptor(descriptor, blocking=False):
        raise BlockingIOError


def _unlock(descriptor: int) -> None:
    if fcntl is not None:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    else:
        filelock.unlock_descriptor(descriptor)
