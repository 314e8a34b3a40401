"""Copies a process's console output to the run's ``train.log``. Hydra only writes its own process's logging there."""

import logging
import os
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from secrets import token_hex
from typing import Any, TextIO

from recipes.configuration.environment import redacted
from recipes.storage.appends import REFUSED

LOG = "train.log"

IN_TABLE = "LIGHTNING_SLOWMO_IN_TABLE"
"""Environment variable of the runs that ``reproduce`` and ``tune`` start, which print one line per run themselves."""

_REDRAW = re.compile(r"\x1b\[\d*[AK]")
"""ANSI codes for cursor up and erase line, with which progress bars redraw themselves."""

_ANSI = re.compile(r"\x1b\[[\d;?]*[A-Za-z]")

_own_logs: dict[tuple[Path, int], TextIO] = {}  # by the shared log and the process id


class Tee:
    """A stream that also appends complete lines to a file, without colours and without redrawn progress bars.

    The file gets no value from ``${oc.env:...}``, and the console, which SLURM and W&B record, no credential.

    Args:
        stream: the console stream.
        path: the log file.
    """

    def __init__(self, stream: TextIO, path: Path) -> None:
        self.stream, self.path = stream, path
        self._line = ""

    def write(self, text: str) -> int:
        """Write to the stream, and to the file once a line is complete."""
        if _REDRAW.search(text):
            self._line = ""
        else:
            *lines, self._line = (line.rpartition("\r")[2] for line in (self._line + text).split("\n"))
            if kept := [plain for line in lines if (plain := _ANSI.sub("", line)).strip()]:
                append(self.path, "\n".join(kept))
        self.stream.write(redacted(text, only_credentials=True))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def append(path: Path, text: str) -> None:
    """Append lines to a log that several processes share. A full disk must not end training, so errors are ignored.

    On a mount that cannot append, each process keeps a file of its own open instead, such as ``train.1a2b3c4d.log``.
    """
    lines, key = redacted(text).rstrip("\n") + "\n", (path, os.getpid())
    with suppress(OSError):
        if key not in _own_logs and not _appended(path, lines):
            _own_logs[key] = _open_beside(path)
        if key in _own_logs:
            _own_logs[key].write(lines)


def _appended(path: Path, text: str) -> bool:
    """Append to a file, and return whether its mount allows that."""
    try:
        with path.open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text)
    except OSError as error:
        if error.errno not in REFUSED:
            raise
        return False
    return True


def _open_beside(path: Path) -> TextIO:
    own = path.with_suffix(f".{token_hex(4)}{path.suffix}")
    return own.open("x", buffering=1, encoding="utf-8", errors="backslashreplace")


class _FileHandler(logging.FileHandler):
    """The handler of Hydra's log, which writes to a new file on a mount that cannot append."""

    def _open(self) -> Any:
        try:
            return super()._open()
        except OSError as error:
            if error.errno not in REFUSED:
                raise
            return _open_beside(Path(self.baseFilename))


class _Redacting(logging.Formatter):
    """Formats as another formatter does, without values from the environment."""

    def __init__(self, formatter: logging.Formatter | None) -> None:
        super().__init__()
        self._formatter = formatter or logging.Formatter()

    def format(self, record: logging.LogRecord) -> str:
        return redacted(self._formatter.format(record))


def in_table() -> bool:
    """Return whether this run is one of a table's."""
    return IN_TABLE in os.environ


def note(text: str, folder: str | Path) -> None:
    """Print a text; in a table, only append it to the run's log."""
    if in_table():
        append(Path(folder, LOG), text)
    else:
        print(text, flush=True)


@contextmanager
def noted(logger: logging.Logger, folder: str | Path) -> Iterator[None]:
    """In a table, append a logger's messages only to the run's log, as :func:`note` does."""

    def is_shown(record: logging.LogRecord) -> bool:
        if not in_table():
            return True
        note(record.getMessage(), folder)
        return False

    logger.addFilter(is_shown)
    try:
        yield
    finally:
        logger.removeFilter(is_shown)


@contextmanager
def logged(folder: str | Path) -> Iterator[None]:
    """Copy stdout, stderr and the traceback of an uncaught exception to the log in a run's folder."""
    path = Path(folder, LOG)
    path.parent.mkdir(parents=True, exist_ok=True)
    tees: dict[Any, Any] = {stream: Tee(stream, path) for stream in (sys.stdout, sys.stderr)}
    # Libraries bind their handlers to the streams at import. Hydra's root handlers write to the same file already.
    loggers = [logger for logger in logging.root.manager.loggerDict.values() if isinstance(logger, logging.Logger)]
    handlers = {
        handler: handler.stream
        for logger in loggers
        for handler in logger.handlers
        if type(handler) is logging.StreamHandler and handler.stream in tees
    }
    for handler, stream in handlers.items():
        handler.setStream(tees[stream])
    formatters = {handler: handler.formatter for handler in logging.root.handlers}
    for of_root, formatter in formatters.items():
        of_root.setFormatter(_Redacting(formatter))
    try:
        with redirect_stdout(tees[sys.stdout]), redirect_stderr(tees[sys.stderr]):
            yield
    except Exception:
        append(path, traceback.format_exc())
        raise
    finally:
        for handler, stream in handlers.items():
            handler.setStream(stream)
        for of_root, formatter in formatters.items():
            of_root.setFormatter(formatter)
        if own := _own_logs.pop((path, os.getpid()), None):
            with suppress(OSError):
                own.close()  # a bucket stores a file only now
