"""Gives a folder to one process at a time. The operating system releases the lock however the process ends."""

import os
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from recipes.storage.appends import REFUSED

LOCK = ".lock"

WAIT_SECONDS = 2
"""Time to wait for the lock, which :func:`is_held` takes for a moment."""

LOOK_SECONDS = 0.1
"""Time for which :func:`is_held` waits, so that it does not take another look for a holder."""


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
            held.enter_context(_locked(folder, WAIT_SECONDS))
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
    if not (folder / LOCK).exists():
        return False
    try:
        with _locked(folder, LOOK_SECONDS):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextmanager
def _locked(folder: str | Path, seconds: float) -> Iterator[None]:
    """Lock a folder, or raise a BlockingIOError after some seconds.

    ``FileLock`` would report the error of closing the file in place of a holder: rclone's mounts refuse that close.
    """
    from filelock import lock_descriptor, unlock_descriptor  # a command's --help does not wait for this import

    descriptor, deadline = os.open(Path(folder, LOCK), os.O_WRONLY | os.O_CREAT, 0o666), time.monotonic() + seconds
    try:
        while not lock_descriptor(descriptor, blocking=False):
            if time.monotonic() > deadline:
                raise BlockingIOError
            time.sleep(0.02)
        yield
    finally:
        with suppress(OSError):
            unlock_descriptor(descriptor)  # forked DataLoader workers may keep the file open
        with suppress(OSError):
            os.close(descriptor)
