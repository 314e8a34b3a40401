"""The spare: a whole copy of a checkpoint that exists while no single rename can replace that checkpoint.

That is so on a mount without renames, and when a folder takes the place of a file, or a file that of a folder.
"""

import os
import re
from pathlib import Path
from typing import Any
from zipfile import is_zipfile

PARTIAL = ".partial"
"""The suffix of a checkpoint that is being written beside its path, or the name of one within the previous folder."""

_MARK = re.compile(r"(?<=.)\.spare(?=(\.[^.]*)?$)")


def spare_of(path: Path) -> Path:
    """Return the spare of a file, such as ``last.spare.ckpt``, which ``ckpt_path="last"`` finds too."""
    return path.with_name(f"{path.stem}.spare{path.suffix}")


def is_spare(name: str) -> bool:
    """Return whether a file's name is that of a spare."""
    return bool(_MARK.search(name))


def partial_of(path: Path) -> Path:
    """Return the path beside a checkpoint under which its successor is written."""
    return path.with_name(path.name + PARTIAL)


def is_whole(path: Path) -> bool:
    """Return whether a checkpoint was written to its end: a file's zip directory, and a folder's ``meta.pt``."""
    return is_zipfile(path / "meta.pt" if os.path.isdir(path) else path)


def whole_version(path: Any) -> Any:
    """Return the path from which to read a checkpoint: its own, unless a kill has left only its spare whole."""
    given = Path(os.path.expanduser(path))
    if "://" in str(path) or not given.name or is_whole(given):
        return path
    own = given.with_name(_MARK.sub("", given.name))
    return next(filter(is_whole, (own, spare_of(own), own / PARTIAL, partial_of(own))), path)
