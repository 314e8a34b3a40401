"""The name that all files of one checkpoint contain, by which they are matched after the main file was renamed."""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

_NAME = re.compile(rb"\[[\d, ]*\] (?:[0-9a-f]{8} )?(?:0x[0-9a-f.]+p[+-]\d+|inf|nan)")


def make_name(steps: Sequence[int], path: Any, norm: float) -> str:
    """Return the name of a new checkpoint.

    Args:
        steps: the step count of each optimizer.
        path: path of the main file. Its checksum separates two saves of one step, as before and after the last sync.
        norm: the norm of the averaged model.
    """
    return f"{list(steps)} {zlib.crc32(os.fsencode(Path(str(path)).name)):08x} {norm.hex()}"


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
    except (OSError, BadZipFile, EOFError, IndexError, RuntimeError, ValueError, zlib.error):
        return None
    return found[0].decode() if found else None


def find_worker_file(expected: str, name: str) -> str:
    """Return a rank's file of the checkpoint with a name, also if it is still under the checkpoint's previous path.

    Args:
        expected: the file's path if the checkpoint was not renamed. It is returned unless exactly one other matches.
        name: the name in the main file.
    """
    file = Path(expected)
    if name_in(file) == name:
        return expected
    found = {other.resolve() for other in file.parents[1].glob(f"*/{file.name}") if name_in(other) == name}
    return str(found.pop()) if len(found) == 1 else expected
