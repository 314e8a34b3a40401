"""Cache files for preprocessed data, which the processes of a machine memory-map and share."""

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory, gettempdir
from typing import IO, Any

from filelock import FileLock
from lightning.fabric.utilities.rank_zero import rank_zero_warn

from lightning_slowmo.checkpoints import mounts

WAIT_SECONDS = 120
"""How long a process waits for the result of another one before it computes its own."""


def cache_file(cache: Path, source: Path, settings: str, suffix: str, names: Iterable[str] = ("",)) -> Path:
    """Return the path of a source's cache file. It changes with the settings and with each file's size and mtime.

    Args:
        cache: the cache folder.
        source: the file or folder that is preprocessed.
        settings: everything else that determines the content, including the version of the format.
        suffix: the suffix of the cache file.
        names: the relative paths of the files in ``source``, if it is a folder.
    """
    source = source.resolve()
    digest = hashlib.sha256(os.fsencode(f"{settings} {source}"))
    for name in names:
        status = os.stat(os.path.join(source, name) if name else source)  # pathlib is slow for 100,000 files
        digest.update(os.fsencode(f"{name} {status.st_size} {status.st_mtime_ns}\n"))
    return cache / f"{source.name.split('.')[0]}-{digest.hexdigest()[:12]}{suffix}"


@contextmanager
def atomic_write(path: Path) -> Iterator[IO[bytes]]:
    """Open a file that appears complete or not at all. Several processes may write it concurrently."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(f".{token_hex(8)}")
    try:
        with partial.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)


@contextmanager
def atomic_folder(path: Path, _is_cache: bool = True) -> Iterator[Path]:
    """Provide a folder that appears at a path complete or not at all. Its temporary parent is for scratch files.

    On a mount that cannot rename, a folder is copied unless it is a cache, which other processes would read too early.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=path.parent, prefix=".unfinished-") as scratch:
        unfinished = Path(scratch, "result")
        unfinished.mkdir()
        yield unfinished
        try:
            unfinished.rename(path)
        except OSError:
            if path.is_dir():  # another process has written the same result first
                return
            if _is_cache:
                raise
            mounts.move(unfinished, path)


def once_per_node(source: Path, settings: str, read: Callable[[], Any]) -> Any:
    """Return a function's result, which the first process of this user and machine keeps as JSON for the others.

    Args:
        source: the file that the function reads.
        settings: everything else that determines the result.
        read: the function. Every process calls it if the machine's temporary folder is unusable.
    """
    user = os.getuid() if hasattr(os, "getuid") else 0  # Windows has a temporary folder per user, and reports owner 0
    folder = Path(gettempdir(), f"lightning-slowmo-{user}")
    file = cache_file(folder, source, settings, ".json")
    with ExitStack() as held:
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            if folder.lstat().st_uid != user:
                raise PermissionError(f"{folder} belongs to another user")
            held.enter_context(FileLock(file.with_suffix(".lock"), timeout=WAIT_SECONDS))
        except OSError as error:  # also the lock's timeout
            rank_zero_warn(f"Every process reads {source} itself ({error}). Set TMPDIR to a local, writable folder.")
            return read()
        with suppress(FileNotFoundError, ValueError):  # missing or damaged
            return json.loads(file.read_bytes())
        result = read()
        with suppress(OSError), atomic_write(file) as out:  # a full disk only costs the next process time
            out.write(json.dumps(result).encode())
        return result


def warn_unwritable(cache: Path, error: Exception) -> None:
    """Warn that training continues without the cache."""
    rank_zero_warn(
        f"The cache {cache} cannot be written ({error}), so every process preprocesses the data and keeps its own "
        "copy in memory. Set data.cache= to a writable folder."
    )
