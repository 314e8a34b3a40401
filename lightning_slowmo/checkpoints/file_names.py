"""The name that all files of one checkpoint contain, by which they are matched after the main file was renamed."""

import os
import re
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

from lightning_slowmo.checkpoints.worker_files import HIDDEN

_MOST_LINKS = 40  # as in Linux

_NAME = re.compile(rb"\[[\d, ]*\] (?:[0-9a-f]{8} )?(?:0x[0-9a-f.]+p[+-]\d+|inf|nan)")


def make_name(steps: Sequence[int], path: Any, syncs: int, norm: float) -> str:
    """Return the name of a new checkpoint.

    Args:
        steps: the step count of each optimizer.
        path: path of the main file. Its checksum separates two saves of one step.
        syncs: the number of syncs so far, which separates such saves to one path, as before and after the last sync.
        norm: the norm of the averaged model.
    """
    return f"{list(steps)} {zlib.crc32(os.fsencode(Path(str(path)).name), syncs):08x} {norm.hex()}"


def name_in(path: Path) -> str | None:
    """Return the name in a main file, a sharded checkpoint or a per-worker file; None for anything else.

    Any file beside a checkpoint may be passed, so nothing is unpickled, and no tensor is read.
    """
    file = path / "meta.pt" if os.path.isdir(path) else path
    if not os.path.isfile(file):
        return None
    try:
        with ZipFile(file) as archive:
            first = archive.namelist()[0]
            found = _NAME.search(archive.read(first)) if first.endswith("/data.pkl") else None
    except OSError, BadZipFile, EOFError, IndexError, RuntimeError, ValueError, zlib.error:
        return None
    return found[0].decode() if found else None


def find_worker_file(expected: str, name: str, path: Any, further: Sequence[Any] = ()) -> str:
    """Return a rank's file of the checkpoint with a name, also if the checkpoint was renamed, moved, copied or linked.

    It is searched beside the path and each link that this leads through, and then in the folders above these.

    Args:
        expected: the file's path if nothing has happened to the checkpoint. It is returned unless another one matches.
        name: the name in the main file.
        path: the path from which the main file was read.
        further: more folders to search, such as that in which this process keeps the files that it cannot write
            elsewhere.
    """
    file = Path(expected)
    versions = f"{file.stem}.*"  # also those of an interrupted save or move
    if own := next((other for other in sorted(file.parent.glob(versions)) if name_in(other) == name), None):
        return str(own)
    links = _chain_of_links(Path(str(path).removeprefix("file://")).expanduser().absolute())
    folders = [folder for link in links for folder in (link.parent, link.parent.resolve())]
    folders += [Path(folder).absolute() for folder in further]
    for folder in dict.fromkeys([*folders, *(above for each in folders for above in each.parents)]):
        found: dict[Path, Path] = {}  # by their folders
        with suppress(OSError):
            for other in sorted(folder.glob(f"{HIDDEN}/*/{versions}")):
                if name_in(other) == name:
                    found.setdefault(other.resolve().parent, other)
            if len(found) == 1:
                return str(*found.values())
    return expected


def _chain_of_links(path: Path) -> list[Path]:
    """Return a path, the links through which it leads, and the file at their end."""
    chain = [path]
    while chain[-1].is_symlink() and len(chain) <= _MOST_LINKS:
        chain.append(chain[-1].parent / chain[-1].readlink())
    return chain
