"""Gives all ranks the checkpoint of rank 0, although only its host may have the file.

1. Each rank announces the path that it was given, and the version of the file that it has there.
2. A rank without rank 0's version looks for it under rank 0's path.
3. Rank 0 sends the file to the hosts that still lack it: see :mod:`~lightning_slowmo.checkpoints.sending`.

Nothing is sent of a URL, or of a path that only a plugin knows: each rank reads those by itself.
"""

import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile, ZipFile

from lightning_utilities.core.rank_zero import rank_zero_warn

from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO, inner_plugin
from lightning_slowmo.checkpoints.search import on_disk
from lightning_slowmo.checkpoints.sending import Gather, sent_to
from lightning_slowmo.checkpoints.spares import whole_version


class Located(NamedTuple):
    """Where a process finds a checkpoint.

    Attributes:
        path: the path under which it knows the checkpoint; None if there is no checkpoint to load.
        received: the temporary copy to read instead, if this host lacks the file.
        folders: further folders in which its per-worker file may be.
    """

    path: Any
    received: Path | None = None
    folders: tuple[Path, ...] = ()


class _Offer(NamedTuple):
    """A rank's path, the same in absolute form if it is on a disk, and the :func:`version_at` it."""

    path: str | None
    absolute: str | None
    version: str | None


class _Need(NamedTuple):
    """Whether a rank lacks rank 0's checkpoint, and whether it has a folder at that path."""

    is_lacking: bool
    is_folder: bool


@contextmanager
def locating(
    path: Any, io: Any, gather: Gather, timeout: timedelta, means_own: Callable[[str], bool] | None = None
) -> Iterator[Located]:
    """Collective: yield where this process finds rank 0's checkpoint. A received copy lasts as long as the context.

    Args:
        path: the path that this process was given; None if it has found no checkpoint.
        io: Lightning's checkpoint I/O plugin; None if the strategy reads from the disk without one.
        gather: gathers an object from each process.
        timeout: how long to wait for each part of a file.
        means_own: given rank 0's path, returns whether this process means a file of its own instead.

    Raises:
        OSError: on all ranks, if one lacks the checkpoint and cannot get it.
    """
    file = on_disk(path) if path else None
    own = _Offer(str(path) if path else None, os.path.abspath(file) if file else None, version_at(path))
    offers: list[_Offer] = gather(own)
    first = offers[0]
    if first.path is None:
        _warn_of_ignored(offers)
        yield Located(None)
        return
    if first.version is None and isinstance(inner_plugin(io), StreamingCheckpointIO | None):
        _require_on_first(offers)
    if all(offer == first for offer in offers):
        yield Located(path)
        return
    is_own = means_own is not None and means_own(first.path)
    if first.version is None or first.absolute is None:
        yield Located(path if is_own or own.path == first.path or is_on_disk(path) else first.path)
        return
    places = [place for place in (path, first.path, first.absolute) if place]
    folders = tuple(dict.fromkeys(each.parent for each in map(on_disk, places) if each))
    found = path if is_own or own.version == first.version else None
    found = found or next((place for place in (first.path, first.absolute) if version_at(place) == first.version), None)
    source = Path(whole_version(first.absolute))
    needs: list[_Need] = gather(_Need(is_lacking=found is None, is_folder=source.is_dir()))
    lacking = [rank for rank, need in enumerate(needs) if need.is_lacking]
    if not lacking:
        yield Located(found, None, folders)
        return
    if needs[0].is_folder:
        raise FileNotFoundError(
            f"The checkpoint {first.path} is a sharded folder, which rank {lacking[0]} lacks or has in another "
            "version. Put it on a disk that all hosts share, or save one file with save_distributed_checkpoint=False."
        )
    with sent_to(lacking, source, gather, timeout) as received:
        yield Located(found or first.path, received, folders)


def version_at(path: Any) -> str | None:
    """Return a digest of a checkpoint on this host's disk; None if there is none that can be read.

    The directory of ``torch.save``'s archive has a checksum of each tensor, so only files without those are read whole.
    A sharded folder has the digest of its ``meta.pt``.
    """
    if not path or (file := on_disk(path)) is None:
        return None
    with suppress(OSError):
        file = Path(whole_version(file))
        with (file / "meta.pt" if file.is_dir() else file).open("rb") as reader:
            with suppress(BadZipFile), ZipFile(reader) as archive:
                records = [(record.filename, record.file_size, record.CRC) for record in archive.infolist()]
                if records and archive.infolist()[0].CRC:  # set_crc32_options() turns them off
                    return hashlib.sha256(repr(records).encode()).hexdigest()
            reader.seek(0)
            return hashlib.file_digest(reader, "sha256").hexdigest()
    return None


def is_on_disk(path: Any) -> bool:
    """Return whether this host has a file or a folder at a path."""
    return bool(path and (file := on_disk(path)) and os.path.exists(file))


def _warn_of_ignored(offers: list[_Offer]) -> None:
    if ranks := [rank for rank, offer in enumerate(offers) if offer.path]:
        rank_zero_warn(
            f"No rank loads a checkpoint, because rank 0 has none. Rank {ranks[0]} has {offers[ranks[0]].path}: to use "
            "that one, copy it to the first host."
        )


def _require_on_first(offers: list[_Offer]) -> None:
    """Raise on all ranks if rank 0 would fail alone, because only others have the file."""
    holders = [rank for rank, offer in enumerate(offers) if offer.version]
    if offers[0].absolute and holders:
        raise FileNotFoundError(
            f"Rank 0 cannot read the checkpoint {offers[0].path}. Copy it from the host of rank {holders[0]}."
        )
