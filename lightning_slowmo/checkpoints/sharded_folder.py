"""Writes and reads a sharded checkpoint: a folder of ``torch.distributed.checkpoint``, with Lightning's ``meta.pt``.

A kill during a save never damages a checkpoint. A new folder is written under another name, and renamed. No rename can
replace an existing folder, so its new files are written to a subfolder, committed by renaming that, and then moved up.
The next save or resume finishes interrupted moves. A link is replaced, as it is by a file, and never followed.

On a mount that cannot rename folders, the files are copied one by one, and the written folder stays as the spare.

Patches ``rename`` of the file system in ``torch.distributed.checkpoint`` during a save, since a mounted bucket cannot
rename a folder's metadata.
"""

import shutil
import warnings
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from fsspec.core import split_protocol, url_to_fs
from torch import Tensor
from torch.distributed.checkpoint.filesystem import FileSystem

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.checkpoints import mounts
from lightning_slowmo.checkpoints.checkpoint_io import after_pending_writes
from lightning_slowmo.checkpoints.sharded_reader import COMMITTED, FolderReader
from lightning_slowmo.checkpoints.spares import PARTIAL, is_whole, partial_of, whole_version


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


def destinations(trainer: Any) -> list[Any]:
    """Return the places to which a Trainer's callbacks, and SLURM's signal, will save."""
    places = [
        getattr(each, "dirpath", None) or getattr(each, "ckpt_path", ".") for each in trainer.checkpoint_callbacks
    ]
    requeues = getattr(trainer.strategy.cluster_environment, "auto_requeue", False)
    return [*places, trainer.default_root_dir] if requeues else places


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
    with staged(path) as staging:
        if dist.get_rank(writers) >= 0:
            dcp.save(sharded, storage_writer=dcp.FileSystemWriter(staging), process_group=writers)
        if dist.get_rank() == 0:
            torch.save(rest, staging / "meta.pt")


@contextmanager
def staged(path: Path) -> Iterator[Path]:
    """Collective: yield the path at which to write a folder, or rank 0 a file, that then replaces a checkpoint."""
    is_first, staging = dist.get_rank() == 0, [path]
    with _failing_together(path):
        if is_first:
            with suppress(FileExistsError):
                path.parent.mkdir(parents=True)
            if (spare := finish_save(path)) in (path / PARTIAL, partial_of(path)):  # it is about to be removed
                _commit(spare, path)
            _remove(partial_of(path))
            staging = [path / PARTIAL if is_folder(path) else partial_of(path)]
            _remove(staging[0])
    dist.broadcast_object_list(staging)
    with _failing_together(path):
        with _moving_metadata():
            yield staging[0]
        if is_first:
            _commit(staging[0], path)


def _moving_metadata() -> AbstractContextManager[None]:
    """Let torch put a folder's metadata into place also on a mount that cannot rename."""
    return temporarily(FileSystem, rename=lambda _, path, new_path: mounts.move(Path(path), Path(new_path)))


@contextmanager
def making_room(path: Path | None, io: Any) -> Iterator[None]:
    """Make a sharded checkpoint the spare of the single file that a plugin writes to its path in this context."""
    is_in_the_way = path is not None and is_folder(path) and (path / "meta.pt").is_file()
    if path and is_in_the_way:
        _remove(partial_of(path))
        mounts.move(finish_save(path), partial_of(path))
    yield
    if path and is_in_the_way:
        after_pending_writes(io, lambda: _remove(partial_of(path)) if is_whole(path) else None)


def _commit(staging: Path, path: Path) -> None:
    """Make a complete folder or file the checkpoint at a path."""
    if staging.is_file():
        if staging.parent == path:
            mounts.move(staging, staging := partial_of(path))
        if is_folder(path):
            _remove(path)
        mounts.move(staging, path)
        return
    if not is_folder(path):
        path.unlink(missing_ok=True)  # a single-file checkpoint, or a link
        if not mounts.rename(staging, path):
            _copy_files(staging, path)
        return
    of_larger_mesh = [file for file in path.glob("*.distcp") if not (staging / file.name).exists()]
    if mounts.rename(staging, path / COMMITTED):
        finish_save(path)
    else:
        _copy_files(staging, path)
    for file in of_larger_mesh:
        file.unlink()


def _copy_files(staging: Path, path: Path) -> None:
    """Copy a checkpoint file by file. ``meta.pt`` is missing meanwhile, so a resume reads the spare."""
    (path / "meta.pt").unlink(missing_ok=True)
    path.mkdir(exist_ok=True)
    for file in sorted(staging.iterdir(), key=lambda file: file.name == "meta.pt"):
        mounts.copy(file, path / file.name)
    _remove(staging)


def _remove(path: Path) -> None:
    """Remove a file or a folder, if there is one. A folder loses ``meta.pt`` first, and is never taken for whole."""
    if is_folder(path):
        (path / "meta.pt").unlink(missing_ok=True)
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def finish_save(path: Path) -> Path:
    """Move a checkpoint's committed files into place, and return the path to read. Processes may do so at once."""
    for file in sorted((path / COMMITTED).glob("*")) if is_folder(path / COMMITTED) else ():
        with suppress(FileNotFoundError):
            file.replace(path / file.name)
    with suppress(OSError):
        (path / COMMITTED).rmdir()
    return whole_version(path)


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
    path: Path,
    entries: Container[str],
    allocate: Callable[[tuple[Any, ...], Tensor], Tensor] = allocate_whole,
    weights_only: bool | None = None,
) -> dict[str, Any]:
    """Read a part of what :func:`write_folder` was given as ``sharded``, without communication.

    Args:
        path: the folder.
        entries: the top-level keys to read, if they exist.
        allocate: returns the tensor to read into, given the keys that lead to a saved tensor, and a meta tensor with
            its shape and dtype. Of a ``DTensor`` only the local shard is read.
        weights_only: as for ``torch.load``.
    """
    reader = FolderReader(path, weights_only)
    metadata, flat = reader.metadata, dict[str, Any]()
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
        reader.load(flat, no_dist=True)
    return nested_dicts().unflatten_state_dict(flat, metadata.planner_data)
