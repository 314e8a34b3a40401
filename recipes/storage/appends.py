"""Lets a run keep its logs on a mount that cannot append to a file, such as a bucket.

Patches the CSV logger's ``save``.
"""

import csv
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any

REFUSED = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM, errno.ESPIPE}
"""The errors with which mounts refuse to write to an existing file."""


def refuses_appends(folder: Path) -> bool:
    """Return whether a folder's mount refuses to append, by trying it in the nearest folder that exists."""
    existing = next(each for each in (folder, *folder.absolute().parents) if os.path.isdir(each))
    probe = existing / f".{token_hex(4)}.part"
    try:
        for mode in ("x", "a"):
            with probe.open(mode) as file:
                file.write("\n")
    except OSError as error:
        return error.errno in REFUSED
    finally:
        with suppress(OSError):
            probe.unlink()
    return False


def rewrite_if_refused(writer: Any) -> None:
    """Make the ``experiment`` of a CSVLogger write its whole file again whenever it cannot append."""
    writer.save = partial(_save, writer, writer.save)


def _save(writer: Any, save: Callable[[], None]) -> None:
    try:
        save()
    except OSError as error:
        if error.errno not in REFUSED or not os.path.isfile(writer.metrics_file_path):
            raise
        with open(writer.metrics_file_path, newline="") as file:
            writer.metrics = [*csv.DictReader(file), *writer.metrics]
        os.remove(writer.metrics_file_path)
        save()
