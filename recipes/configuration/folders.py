"""Reads the names of output folders. ``pathlib`` would silently make a local folder ``s3:`` of a URL, or ``~``."""

import os
import re
from argparse import ArgumentTypeError
from pathlib import Path

URL = re.compile(r"([a-z][\w+.-]*::)*[a-z][\w+.-]+://", re.IGNORECASE)
"""The start of one of fsspec's URLs, which may be chained as in ``simplecache::s3://``."""


def check_not_url(folder: str, key: str = "") -> None:
    """Check that an output folder is a path.

    Args:
        folder: the folder as it was typed. A ``Path`` has already lost the second slash of a URL.
        key: the config key that holds the folder, for the message.

    Raises:
        ValueError: with the fix, if the folder is a URL.
    """
    if not URL.match(folder):
        return
    is_local = folder.lower().startswith("file://")
    fix = "Give the path without file://." if is_local else "Mount the storage, and give a folder of the mount."
    raise ValueError(f"{key}{'=' if key else ''}{folder} is a URL, but results are written to a file system. {fix}")


def with_home(folder: str) -> str:
    """Expand a leading ``~``, which a shell leaves after ``=``. A folder that exists under that very name is kept."""
    return folder if os.path.lexists(folder) else os.path.expanduser(folder)


def output_folder(text: str) -> Path:
    """Parse the value of an option that names an output folder, as argparse's ``type``."""
    try:
        check_not_url(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None
    return Path(with_home(text))
