"""The per-worker files of a checkpoint: their paths, and how they are written, read and removed."""

from __future__ import annotations

import os
import re
import socket
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from lightning.fabric.plugins import TorchCheckpointIO
from torch import Tensor
from torch.utils._pytree import tree_map_only

from lightning_slowmo.engine._checkpoints.checkpoint_io import StreamingCheckpointIO, is_local
from lightning_slowmo.runtime._packed_state import copied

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


def worker_file(path: Any, rank: int | str, beside: bool = False) -> str:
    """Return the path from which a rank reads its per-worker state, following a symlinked checkpoint.

    Args:
        path: path of Lightning's file.
        rank: the rank.
        beside: whether the per-worker folder is beside the checkpoint, as up to format 6.
    """
    path = os.path.realpath(path) if is_local(str(path)) else str(path)
    return f"{path}{EXTENSION}/rank{rank}{SUFFIX}" if beside else worker_file_to_write(path, rank)


def worker_file_to_write(path: str, rank: int | str) -> str:
    """Return the path to which a rank writes its per-worker state. Saving replaces a symlink, so none is followed."""
    return f"{worker_folder(path)}/rank{rank}{SUFFIX}"


def with_earlier_suffix(file: str) -> str:
    """Return the name that one of our files had up to format 5."""
    return f"{file.removesuffix(SUFFIX)}.ckpt"


def checkpoint_at(path: Any) -> Any:
    """Return the checkpoint that a script means by a path, which may be a per-worker folder beside it.

    Raises:
        FileNotFoundError: if the path is such a folder without a checkpoint.
    """
    name = str(path).rstrip("/")
    if not name.endswith(EXTENSION) or not os.path.isdir(name) or os.path.exists(os.path.join(name, "meta.pt")):
        return path
    if os.path.basename(name) == EXTENSION or not os.path.exists(checkpoint := name.removesuffix(EXTENSION)):
        raise FileNotFoundError(
            f"{path} is no checkpoint, but a folder with lightning-slowmo's per-worker state. Resume from one of the "
            "checkpoints beside it, or remove it if there is none."
        )
    return checkpoint


def make_hidden_folder(path: Any, io: Any) -> None:
    """Create the hidden folder beside a checkpoint that is about to be written, so that the checkpoint is newer."""
    plugin = io.checkpoint_io if hasattr(io, "_executor") else io
    if not is_local(str(path)) or not isinstance(plugin, TorchCheckpointIO):  # other plugins may write elsewhere
        return
    with suppress(OSError):  # it exists; or the disk is read-only, of which write() warns
        folder = Path(worker_folder(os.path.expanduser(path))).parent
        folder.mkdir(parents=True)
        os.utime(folder.parent, (time.time() - 2,) * 2)  # some file systems round times to seconds


def remove(path: str, io: Any, rank: int = 0, processes: int = 1) -> None:
    """Remove a checkpoint's per-worker files. With several processes, each removes its share.

    Args:
        path: path of Lightning's file.
        io: Lightning's checkpoint I/O plugin.
        rank: global rank of this process.
        processes: number of processes that remove files. A node may hold only the files of its own ranks.
    """
    for folder in (worker_folder(path), f"{path}{EXTENSION}"):
        _remove_share(folder, io, rank, processes)
    if is_local(path):
        with suppress(OSError):  # other checkpoints have files there
            for parent in Path(worker_folder(path)).expanduser().parents[:2]:
                parent.rmdir()


def _remove_share(folder: str, io: Any, rank: int, processes: int) -> None:
    _remove_link(folder)
    fs, place = url_to_fs(folder)
    fs.invalidate_cache()
    if not fs.exists(place):
        return
    with suppress(FileNotFoundError):  # another rank has removed the last file, and the folder
        for file in fs.ls(place, detail=False):
            name = os.path.basename(file)
            if (number := re.match(r"rank(\d+)", name)) and int(number[1]) % processes == rank:
                with suppress(OSError):  # a read-only disk, of which save() warns
                    io.remove_checkpoint(f"{folder}/{name}")
    with suppress(OSError):  # other ranks still have files there, or have removed the folder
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
    except (FileNotFoundError, KeyError):  # already removed, or the checkpoint had only weights
        pass
    except Exception as error:  # a plugin's storage has its own exceptions, and a leftover must not end training
        warnings.warn(f"{file} cannot be removed ({error}). Remove it by hand if it still exists.", stacklevel=2)


def write(io: Any, state: Mapping[str, Any], file: str) -> None:
    """Write a per-worker file through a checkpoint plugin; in its thread, if it is asynchronous."""
    _remove_link(os.path.dirname(file))
    if not hasattr(io, "_executor"):
        _write_or_warn(io, state, file, OSError)
        return
    if is_local(file):  # keep other ranks from removing the folder meanwhile
        with suppress(OSError):
            Path(file).parent.mkdir(parents=True, exist_ok=True)
            Path(file).touch()
    snapshot = tree_map_only(Tensor, lambda t: copied(t, "cpu"), state)
    io._ensure_setup()  # its own save_checkpoint() would raise a write error at the next save
    io._executor.submit(_write_or_warn, io.checkpoint_io, snapshot, file, Exception)


def _write_or_warn(io: Any, state: Mapping[str, Any], file: str, tolerated: type[Exception]) -> None:
    """Write a per-worker file. A full or read-only disk must not end training, which can resume without the file."""
    try:
        io.save_checkpoint(state, file)
        _remove_replaced(file)
    except tolerated as error:
        with suppress(OSError):
            io.remove_checkpoint(file)  # a partial file would keep the disk full
        warnings.warn(
            f"The per-worker state cannot be written to {file} on {socket.gethostname()} ({error}). Training "
            "continues, but this checkpoint will resume from the averaged model. Make the folder writable, or free "
            "disk space.",
            stacklevel=2,
        )


def _remove_replaced(file: str) -> None:
    """Remove the local file that a new per-worker file replaces, if an earlier version has saved to the same path."""
    top, _, name = file.rpartition(f"{HIDDEN}/")
    folder = os.path.dirname(earlier := top + name)
    _remove_link(folder)
    for replaced in (earlier, with_earlier_suffix(earlier)):
        with suppress(OSError):  # usually there is none
            os.remove(replaced)
    with suppress(OSError):
        os.rmdir(folder)


def can_map(io: Any, file: str) -> bool:
    """Return whether :func:`read` maps a file into memory, which the kernel then pages in and out as needed."""
    plugin = io.checkpoint_io if hasattr(io, "_executor") else io
    return isinstance(plugin, StreamingCheckpointIO) and os.path.isfile(file)


def read(io: Any, file: str, **options: Any) -> dict[str, Any]:
    """Return the content of a per-worker file. Its tensors may be views of the file: copy those that are kept."""
    if can_map(io, file):
        with suppress(RuntimeError):  # some network file systems cannot map; a damaged file fails again below
            return torch.load(file, map_location="cpu", mmap=True, **options)
    return io.load_checkpoint(file, map_location="cpu", **options)
