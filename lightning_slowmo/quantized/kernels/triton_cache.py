"""Chooses the folder into which Triton compiles, and from which it loads its launchers as shared libraries.

A cache on NFS can crash ranks, so each process takes a temporary folder. If the system's is mounted ``noexec``, it
makes its folder within ``~/.triton/cache``.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from tempfile import TemporaryDirectory, gettempdir

import triton


@contextmanager
def private_cache() -> Iterator[None]:
    """Compile into a temporary folder of this process, unless ``TRITON_CACHE_DIR`` is set.

    Triton's default is in the home folder, where ranks that compile at once over NFS read each other's stale files.

    Raises:
        RuntimeError: if a library cannot be loaded in this context, and the folder is mounted ``noexec``.
    """
    named = os.environ.get("TRITON_CACHE_DIR")
    parent = None if named else _parent_folder()
    temporary = TemporaryDirectory(prefix="slowmo-triton-", dir=parent, ignore_cleanup_errors=True)
    with triton.knobs.cache.scope(), temporary as private:
        folder = triton.knobs.cache.dir = named or private
        try:
            yield
        except (ImportError, OSError) as error:
            if not _is_noexec(folder):
                raise
            raise RuntimeError(
                f"Triton's cache is mounted noexec: set TRITON_CACHE_DIR to a local folder that is not, unlike {folder}"
            ) from error


def _parent_folder() -> str:
    """Return the system's temporary folder; if that is mounted ``noexec``, Triton's default cache if it is writable."""
    if _is_noexec(gettempdir()):
        default: str = triton.knobs.cache.dir
        with suppress(OSError):
            os.makedirs(default, exist_ok=True)
        if os.access(default, os.W_OK):
            return default
    return gettempdir()


def _is_noexec(folder: str) -> bool:
    with suppress(AttributeError, OSError):  # only Linux has this flag
        return bool(os.statvfs(folder).f_flag & os.ST_NOEXEC)
    return False
