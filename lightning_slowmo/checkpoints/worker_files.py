"""The per-worker files of a checkpoint: their paths, and how they are found, read and removed."""

import os
import re
import time
import warnings
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from lightning.fabric.plugins import TorchCheckpointIO

from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO, inner_plugin, is_local
from lightning_slowmo.checkpoints.spares import whole_version

SUFFIX = ".state"
"""The suffix of our files, which a script's search for ``*.ckpt`` or ``*.pt`` must not find."""

EXTENSION = ".slowmo"
"""The name of our hidden folder among the checkpoints, and the suffix of each checkpoint's folder within it."""

HIDDEN = f"{EXTENSION}/workers"
"""Where the per-worker folders are, relative to the checkpoints.

Scripts resume from the last entry of a folder, by name or by time. A name with a dot sorts first, and the second level
keeps the first one's times from changing whenever a checkpoint is added or removed.
"""


def worker_folder(path: Any) -> str:
    """Return the folder of a checkpoint's per-worker files."""
    path = str(path).rstrip("/")
    name = os.path.basename(path)
    return f"{path.removesuffix(name)}{HIDDEN}/{name}{EXTENSION}"


def worker_file(path: Any, rank: int | str) -> str:
    """Return the path from which a rank reads its per-worker state, following a symlinked checkpoint."""
    return worker_file_to_write(os.path.realpath(path) if is_local(path) else str(path), rank)


def worker_file_to_write(path: str, rank: int | str) -> str:
    """Return the path to which a rank writes its per-worker state. Saving replaces a symlink, so none is followed."""
    return f"{worker_folder(path)}/rank{rank}{SUFFIX}"


def writable_place(path: Any, io: Any, root: Any) -> str:
    """Return a checkpoint's path, or one in ``root`` that stands for it if this process cannot write its files there.

    Rank 0's path holds for all, but another machine may have another user, or lack that mount.
    """
    if not _is_written_to_disk(path, io):
        return str(path)
    folder = Path(worker_folder(path)).expanduser().absolute()
    for each in filter(os.path.exists, (folder, *folder.parents)):
        if os.access(f"{each}/", os.W_OK | os.X_OK, effective_ids=os.name == "posix"):
            return str(path)
        if os.path.exists(each):  # else another rank has just removed it
            break
    origin = zlib.crc32(os.fsencode(Path(path).parent))  # other runs have checkpoints of the same name
    return os.path.join(root, f"{origin:08x}-{Path(path).name}")


def _is_written_to_disk(path: Any, io: Any) -> bool:
    return is_local(path) and isinstance(inner_plugin(io), TorchCheckpointIO)  # other plugins may write elsewhere


def unused_file(path: str, rank: int | str) -> str:
    """Return a path for a rank's new file that spares those of the checkpoint which the save replaces."""
    _remove_link(folder := worker_folder(path))
    first, taken = worker_file_to_write(path, rank), _files_in(folder)
    return next(file for number in count() if (file := _numbered(first, number)) not in taken)


def _numbered(file: str, number: int) -> str:
    return f"{file.removesuffix(SUFFIX)}.{number}{SUFFIX}" if number else file


def _files_in(folder: str) -> list[str]:
    """Return the paths in a folder; none if it is absent, or in a storage that only a plugin knows."""
    try:
        fs, place = url_to_fs(folder)
        fs.invalidate_cache()
        return [f"{folder}/{os.path.basename(file)}" for file in fs.ls(place, detail=False)]
    except Exception:  # each storage has its own exceptions
        return []


def checkpoint_at(path: Any) -> Any:
    """Return the checkpoint that a script means by a path, which may have a spare, or be a per-worker folder.

    Raises:
        FileNotFoundError: if the path is such a folder without a checkpoint.
    """
    name = str(path).rstrip("/")
    if not name.endswith(EXTENSION) or not os.path.isdir(name) or os.path.exists(os.path.join(name, "meta.pt")):
        return whole_version(path)
    if os.path.basename(name) == EXTENSION or not os.path.exists(checkpoint := name.removesuffix(EXTENSION)):
        raise FileNotFoundError(
            f"{path} is no checkpoint, but a folder with lightning-slowmo's per-worker state. Resume from one of the "
            "checkpoints beside it, or remove it if there is none."
        )
    return checkpoint


def make_hidden_folder(path: Any, io: Any) -> None:
    """Create the hidden folder beside a checkpoint that is about to be written, so that the checkpoint is newer."""
    if not _is_written_to_disk(path, io):
        return
    with suppress(OSError):  # it exists; or the disk is read-only, which the save reports
        folder = Path(worker_folder(os.path.expanduser(path))).parent
        folder.mkdir(parents=True)
        os.utime(folder.parent, (time.time() - 2,) * 2)  # some file systems round times to seconds


def remove(path: str, io: Any, rank: int = 0, processes: int = 1, keep: Collection[str] = ()) -> None:
    """Remove a checkpoint's per-worker files. With several processes, each removes its share.

    Args:
        path: path of Lightning's file.
        io: Lightning's checkpoint I/O plugin.
        rank: global rank of this process.
        processes: number of processes that remove files. A node may hold only the files of its own ranks.
        keep: the files that this process has just written.
    """
    for folder in (worker_folder(path), f"{path}{EXTENSION}"):
        _remove_share(folder, io, rank, processes, keep)
    if is_local(path) and not keep:
        with suppress(OSError):  # other checkpoints have files there
            for parent in Path(worker_folder(path)).expanduser().parents[:2]:
                parent.rmdir()


def _remove_share(folder: str, io: Any, rank: int, processes: int, keep: Collection[str]) -> None:
    _remove_link(folder)
    files = _files_in(folder)
    for file in files:
        number = re.match(r"rank(\d+)", os.path.basename(file))
        if number and int(number[1]) % processes == rank and file not in keep:
            with suppress(OSError):  # a read-only disk, which the next save reports
                io.remove_checkpoint(file)
    if is_local(folder.removeprefix("file://")) or (files and not keep):
        with suppress(OSError):  # files are left, or another rank has removed the folder
            fs, place = url_to_fs(folder)
            fs.rmdir(place)


def _remove_link(folder: str) -> None:
    """Remove a folder of per-worker files if it is only a link: its files belong to another checkpoint."""
    if os.path.islink(folder):
        with suppress(OSError):  # another rank was faster
            os.unlink(folder)


def remove_unlisted(path: str, io: Any, rank: int | str) -> None:
    """Remove one per-worker file by name: :func:`remove` cannot list those of a plugin that writes to other storage."""
    try:
        io.remove_checkpoint(file := worker_file_to_write(path, rank))
    except FileNotFoundError, KeyError:  # already removed, or the checkpoint had only weights
        pass
    except Exception as error:  # a plugin's storage has its own exceptions, and a leftover must not end training
        warnings.warn(f"{file} cannot be removed ({error}). Remove it by hand if it still exists.", stacklevel=2)


def can_map(io: Any, file: str) -> bool:
    """Return whether :func:`read` maps a file into memory, which the kernel then pages in and out as needed."""
    return isinstance(inner_plugin(io), StreamingCheckpointIO) and os.path.isfile(file)


def read_named(read_file: Callable[[str], dict[str, Any]], file: str, name: str) -> dict[str, Any]:
    """Return a rank's state of the checkpoint with a name, under whichever path :func:`unused_file` has chosen.

    If there is none, the content of the given file is returned, or its error is raised.
    """
    if not is_local(file):  # on a disk, the caller has searched without reading any tensor
        listed = {other for other in _files_in(os.path.dirname(file)) if other.startswith(file.removesuffix("state"))}
        for other in sorted({_numbered(file, 1), *listed} - {file}):  # a web server may not list its folders
            with suppress(Exception):
                if (content := read_file(other))["name"] == name:
                    return content
    return read_file(file)


def read(io: Any, file: str, **options: Any) -> dict[str, Any]:
    """Return the content of a per-worker file. Its tensors may be views of the file: copy those that are kept."""
    if file.startswith("http"):  # Lightning's default there would run the file's code
        options.setdefault("weights_only", True)
    if can_map(io, file):
        with suppress(RuntimeError):  # some network file systems cannot map; a damaged file fails again below
            return torch.load(file, map_location="cpu", mmap=True, **options)
    return io.load_checkpoint(file, map_location="cpu", **options)
