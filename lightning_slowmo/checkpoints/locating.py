"""Gives all ranks the checkpoint of rank 0, although only its host may have the file.

1. Each rank announces the path that it was given, and the version of the file that it has there.
2. A rank without rank 0's version looks for it under rank 0's path.
3. Rank 0 sends the file to the hosts that still lack it, unless that could change what a rank trains.

Nothing is sent of a URL, or of a path that only a plugin knows: each rank reads those by itself.
"""

import hashlib
import os
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile, ZipFile

from lightning_utilities.core.rank_zero import rank_zero_warn

from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO, inner_plugin
from lightning_slowmo.checkpoints.search import on_disk
from lightning_slowmo.checkpoints.sending import Gather, Transfer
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
    """A rank's path, the same in absolute form if it is on a disk, the :func:`version_at` it, and its settings."""

    path: str | None
    absolute: str | None
    version: str | None
    settings: dict[str, str]


def locate(
    path: Any, io: Any, gather: Gather, timeout: timedelta, stack: ExitStack, keeps_own: bool, settings: dict[str, str]
) -> Located:
    """Collective: return where this process finds rank 0's checkpoint.

    Args:
        path: the path that this process was given; None if it has found no checkpoint.
        io: Lightning's checkpoint I/O plugin; None if the strategy reads from the disk without one.
        gather: gathers an object from each process.
        timeout: how long to wait for each part of a file.
        stack: removes a received copy when it is closed.
        keeps_own: whether another path than rank 0's, or another file at that path, may hold a rank's own data.
        settings: the hyperparameters that this process has already read from the checkpoint, if it has the file.

    Raises:
        OSError: on all ranks, if one lacks the checkpoint and cannot get it.
    """
    file = on_disk(path) if path else None
    own = _Offer(str(path) if path else None, os.path.abspath(file) if file else None, version_at(path), settings)
    offers: list[_Offer] = gather(own)
    first = offers[0]
    if first.path is None:
        _warn_of_ignored(offers)
        return Located(None)
    is_missing = first.absolute and not first.version and isinstance(inner_plugin(io), StreamingCheckpointIO | None)
    if is_missing and (holders := [rank for rank, offer in enumerate(offers) if offer.version]):
        raise FileNotFoundError(
            f"Rank 0 cannot read the checkpoint {first.path}. Copy it from the host of rank {holders[0]}."
        )
    if all(offer == first for offer in offers):
        return Located(path)
    if first.version is None or first.absolute is None:
        return Located(path if keeps_own or own.version or own.path == first.path else first.path)
    for rank, offer in enumerate(offers):
        if offer.version != first.version and (fix := _obstacle(offer, first, keeps_own)):
            raise FileNotFoundError(f"Rank {rank} lacks the checkpoint {first.path} of rank 0, and {fix}.")
    places = [place for place in (path, first.path, first.absolute) if place]
    folders = tuple(dict.fromkeys(each.parent for each in map(on_disk, places) if each))
    found = path if own.version == first.version or (keeps_own and own.path != first.path) else None
    found = found or next((place for place in (first.path, first.absolute) if version_at(place) == first.version), None)
    lacking = [rank for rank, is_lacking in enumerate(gather(found is None)) if is_lacking]
    if not lacking:
        return Located(found, None, folders)
    source = Path(whole_version(first.absolute))
    if gather(source.is_dir())[0]:
        raise FileNotFoundError(
            f"The checkpoint {first.path} is a sharded folder, which rank {lacking[0]} lacks or has in another "
            "version. Put it on a disk that all hosts share, or save one file with save_distributed_checkpoint=False."
        )
    return Located(found or first.path, Transfer(source, gather, stack).run(lacking, timeout), folders)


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


def _obstacle(offer: _Offer, first: _Offer, keeps_own: bool) -> str:
    """Return why a rank must not read rank 0's file instead of its own, with the fix; "" if it may."""
    if names := [name for name, value in offer.settings.items() if value != first.settings.get(name)]:
        return f"has built its model with another {', '.join(names)}. Copy the file there, or pass the run's --config"
    if keeps_own and offer.path == first.path and offer.version:
        return "has another file there. Copy rank 0's over it, or give a rank's own file a path of its own"
    if keeps_own and offer.path != first.path and offer.absolute and not offer.version:
        return f"has no file at its own path, {offer.path}. Copy the file there, or pass one path on all ranks"
    return ""


def _warn_of_ignored(offers: list[_Offer]) -> None:
    if ranks := [rank for rank, offer in enumerate(offers) if offer.path]:
        rank_zero_warn(
            f"No rank loads a checkpoint, because rank 0 has none. Rank {ranks[0]} has {offers[ranks[0]].path}: to use "
            "that one, copy it to the first host."
        )
