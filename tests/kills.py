"""Records what a kill would leave of a folder, before each change to its files."""

import os
import shutil
import sys
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from threading import Lock
from unittest.mock import patch

_recorders = []


@contextmanager
def killed_at_any_moment(folder, copies):
    """Yield a list that gets a copy of the folder for each state that it has in this context, and at its end."""
    _install()
    found, states, recording, copy = [], set(), Lock(), shutil.copyfileobj

    def record():
        if not recording.acquire(blocking=False):  # a copy causes events itself
            return
        try:
            files = [path for path in Path(folder).rglob("*") if path.is_file() and path.suffix != ".part"]
            contents = {path.relative_to(folder): path.read_bytes() for path in files}
            if (state := frozenset(contents.items())) not in states:
                states.add(state)
                found.append(Path(copies, str(len(found))))
                for name, content in contents.items():
                    (found[-1] / name).parent.mkdir(parents=True, exist_ok=True)
                    (found[-1] / name).write_bytes(content)
        except FileNotFoundError:  # another process has changed the folder meanwhile
            pass
        finally:
            recording.release()

    def copy_into_an_empty_file(*arguments):
        record()
        copy(*arguments)

    _recorders.append(record)
    try:
        with patch.object(shutil, "copyfileobj", copy_into_an_empty_file):
            yield found
    finally:
        _recorders.pop()
    record()


@cache
def _install():
    sys.addaudithook(_before_change)


def _before_change(event, arguments):
    writes = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
    if _recorders and (writes or event in ("os.rename", "os.remove", "os.rmdir")):
        _recorders[-1]()
