"""A Python command that starts with torch and Lightning imported, which saves each process about ten seconds.

``subprocess.run([python(), "-m", "recipes.train"])`` behaves as with ``sys.executable``, and the processes that it
starts in turn are preloaded too. A server imports the libraries once per run of pytest, and forks for each command.
This project's modules are not preloaded. The fork has another process id than the one that ``Popen`` reports, and does
not unload its modules. Tests of these two things, or of what is imported, use ``sys.executable``.
"""

import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

VARIABLE = "SLOWMO_TESTS_PYTHON"
"""The environment variable with the path of the command. Set it to an interpreter to do without the server."""

HERE = Path(__file__).parent


def python() -> str:
    """Return the path of the preloaded Python, or of the ordinary one where no server runs."""
    return os.environ.get(VARIABLE, sys.executable)


def search_path() -> str:
    """Return a ``PATH`` on which ``python``, ``torchrun`` and this package's commands are preloaded."""
    return os.pathsep.join([os.path.dirname(python()), os.path.dirname(sys.executable), os.environ["PATH"]])


@contextmanager
def serving() -> Iterator[None]:
    """Run the server, unless the variable is set. It imports nothing before its first command."""
    if VARIABLE in os.environ or sys.platform != "linux":
        yield
        return
    with TemporaryDirectory() as name, socket.socket(socket.AF_UNIX) as listener:
        folder, scripts = Path(name), Path(sys.executable).parent
        command = folder / "python"
        _write_script(command, sys.executable, "-IS", HERE / "client.py", folder / "socket")
        for script in (scripts / "torchrun", *scripts.glob("slowmo-*")):
            _write_script(folder / script.name, command, script)
        listener.bind(str(folder / "socket"))
        listener.listen()
        with subprocess.Popen(
            [sys.executable, HERE / "server.py", str(listener.fileno()), command],
            stdin=subprocess.PIPE,  # the server ends when this closes, also if pytest is killed
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            env=os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": ""},
            start_new_session=True,
        ) as server:
            listener.close()
            os.environ[VARIABLE] = str(command)
            try:
                yield
            finally:
                os.environ.pop(VARIABLE, None)
                server.kill()


def _write_script(file: Path, *words: str | Path) -> None:
    file.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
    file.chmod(0o755)
