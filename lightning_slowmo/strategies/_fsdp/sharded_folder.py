"""Writes and reads a sharded checkpoint: a folder of ``torch.distributed.checkpoint``, with Lightning's ``meta.pt``.

A kill during a save never damages a checkpoint. A new folder is written under another name, and renamed. No rename can
replace an existing folder, so its new files are written to a subfolder, committed by renaming that, and then moved up.
The next save or load finishes moves that were interrupted. A link is replaced, as it is by a file, and never followed.

On a mount that cannot rename folders, the files are moved one by one. A kill then leaves a folder without ``meta.pt``.

Patches ``rename`` of the file system in ``torch.distributed.checkpoint`` during a save of ``quantized_fsdp``, since a
mounted bucket cannot rename a folder's metadata.
"""

from __future__ import annotations

import shutil
import warnings
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from fsspec.core import split_protocol, url_to_fs
from torch import Tensor
from torch.distributed.checkpoint.filesystem import FileSystem
from typing_extensions import override

from lightning_slowmo.engine._checkpoints import mounts

PARTIAL, COMMITTED = ".partial", ".committed"
"""The names of a folder that is being written, and of a complete one whose files have yet to be moved."""


def nested_dicts() -> Any:
    """Return torch's private module that flattens the state of a sharded checkpoint.

    Raises:
        RuntimeError: if this version of torch lacks it.
    """
    module = getattr(dcp, "_nested_dict", None)
    for name in ("flatten_state_dict", "unflatten_state_dict"):
        if not hasattr(module, name):
            raise RuntimeError(
                f"Sharded checkpoints need torch.distributed.checkpoint._nested_dict.{name}, which torch "
                f"{torch.__version__} lacks. Upgrade lightning-slowmo, or install an earlier torch."
            )
    return module


def local_path(path: Any) -> Path | None:
    """Return a path on a mounted file system, with ``~`` and ``file://`` resolved; None for any other URL."""
    is_local = split_protocol(str(path))[0] in (None, "file", "local")
    return Path(url_to_fs(str(path))[1]) if is_local else None


def folder_path(path: Any) -> Path:
    """Return the :func:`local_path` of a checkpoint that is a folder.

    Raises:
        ValueError: for a URL, whose storage may lack the renames that protect a folder from a kill.
    """
    if (local := local_path(path)) is None:
        raise ValueError(
            f"A URL cannot hold a sharded checkpoint folder, got {path}. Use a mounted file system, or pass "
            "save_distributed_checkpoint=False to save one file."
        )
    return local


def is_folder(path: Path) -> bool:
    """Return whether a path is a folder itself, and no link to one."""
    return path.is_dir() and not path.is_symlink()


def write_folder(path: Path, sharded: dict[str, Any], rest: Mapping[str, Any], writers: Any) -> None:
    """Collective: write a checkpoint, or replace one.

    Args:
        path: the folder.
        sharded: nested dictionaries of the tensors, of which each writer saves its shards.
        rest: everything else, which rank 0 saves.
        writers: the process group that writes, which includes rank 0.
    """
    is_first, staging = dist.get_rank() == 0, [path]
    with _failing_together(path):
        if is_first:
            finish_save(path)
            staging = [path / PARTIAL if is_folder(path) else path.with_name(path.name + PARTIAL)]
            shutil.rmtree(staging[0], ignore_errors=True)
    dist.broadcast_object_list(staging)
    with _failing_together(path):
        if dist.get_rank(writers) >= 0:
            writer = dcp.FileSystemWriter(staging[0])
            writer.fs = _MovingFileSystem()
            dcp.save(sharded, storage_writer=writer, process_group=writers)
        if is_first:
            torch.save(rest, staging[0] / "meta.pt")
            _commit(staging[0], path)


class _MovingFileSystem(FileSystem):
    """Lets torch put a folder's metadata into place also on a mount that cannot rename."""

    @override
    def rename(self, path: Any, new_path: Any) -> None:
        mounts.move(Path(path), Path(new_path))


@contextmanager
def moving_metadata() -> Iterator[None]:
    """Give all of torch's writers :class:`_MovingFileSystem`'s rename, for a save whose writer Lightning creates."""
    original = FileSystem.rename
    FileSystem.rename = _MovingFileSystem.rename  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        FileSystem.rename = original  # type: ignore[method-assign]


def remove_folder(path: Path) -> None:
    """Make room for a single file, if a sharded checkpoint has its path. Any other folder stays."""
    if is_folder(path) and (path / "meta.pt").is_file():
        shutil.rmtree(path)


def _commit(staging: Path, path: Path) -> None:
    """Make a complete folder the checkpoint at a path."""
    if not is_folder(path):
        path.unlink(missing_ok=True)  # a single-file checkpoint, or a link
        if not mounts.rename(staging, path):
            _move_files(staging, path)
        return
    of_larger_mesh = [file for file in path.glob("*.distcp") if not (staging / file.name).exists()]
    if mounts.rename(staging, path / COMMITTED):
        finish_save(path)
    else:
        _move_files(staging, path)
    for file in of_larger_mesh:
        file.unlink()


def _move_files(staging: Path, path: Path) -> None:
    """Move a checkpoint file by file. ``meta.pt`` is missing meanwhile, so a mixture of two saves cannot be loaded."""
    (path / "meta.pt").unlink(missing_ok=True)
    path.mkdir(exist_ok=True)
    for file in sorted(staging.iterdir(), key=lambda file: file.name == "meta.pt"):
        mounts.move(file, path / file.name)
    shutil.rmtree(staging, ignore_errors=True)


def finish_save(path: Path) -> None:
    """Move the committed files of a checkpoint into place, if there are any. Several processes may do so at once."""
    for file in sorted((path / COMMITTED).glob("*")):
        with suppress(FileNotFoundError):
            file.replace(path / file.name)
    with suppress(OSError):
        (path / COMMITTED).rmdir()


@contextmanager
def _failing_together(path: Path) -> Iterator[None]:
    """Collective: raise on all ranks if this context raises on any."""
    errors, failure = [""] * dist.get_world_size(), None
    try:
        yield
    except (Exception, dcp.CheckpointException) as error:
        failure = error
    dist.all_gather_object(errors, repr(failure) if failure else "")
    if failure:
        raise failure
    if any(errors):
        raise RuntimeError(f"Another rank cannot write the checkpoint {path}: {next(filter(None, errors))}")


def allocate_whole(keys: tuple[Any, ...], saved: Tensor) -> Tensor:
    """Return a CPU tensor for all shards of a saved one."""
    return torch.empty_like(saved, device="cpu")


def read_folder(
    path: Path, entries: Container[str], allocate: Callable[[tuple[Any, ...], Tensor], Tensor] = allocate_whole
) -> dict[str, Any]:
    """Read a part of what :func:`write_folder` was given as ``sharded``, without communication.

    Args:
        path: the folder.
        entries: the top-level keys to read, if they exist.
        allocate: returns the tensor to read into, given the keys that lead to a saved tensor, and a meta tensor with
            its shape and dtype. Of a ``DTensor`` only the local shard is read.
    """
    metadata, flat = dcp.FileSystemReader(path).read_metadata(), dict[str, Any]()
    for name, entry in metadata.state_dict_metadata.items():
        keys = metadata.planner_data[name]
        if keys[0] not in entries:
            continue
        if isinstance(entry, dcp.TensorStorageMetadata):
            flat[name] = allocate(keys, torch.empty(entry.size, dtype=entry.properties.dtype, device="meta"))
        else:
            flat[name] = None
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")  # each process reads by itself
        dcp.load(flat, checkpoint_id=path, no_dist=True)
    return nested_dicts().unflatten_state_dict(flat, metadata.planner_data)
