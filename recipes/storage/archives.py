"""Reads the files of a data set as it was downloaded: a folder, a git clone, or a tar or zip archive."""

import gzip
import io
import lzma
import os
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePath
from typing import IO, NoReturn


def listed(root: Path) -> list[str]:
    """Return the sorted relative paths of all files below a folder, following symbolic links and skipping ``.git``."""

    def fail(error: OSError) -> NoReturn:
        raise error

    found: list[str] = []
    for folder, subfolders, names in os.walk(root, onerror=fail, followlinks=True):
        if ".git" in subfolders:
            subfolders.remove(".git")
        relative = os.path.relpath(folder, root)
        prefix = "" if relative == os.curdir else f"{PurePath(relative).as_posix()}/"
        found += [prefix + name for name in names]
    return sorted(found)


@contextmanager
def reading_archive(path: Path) -> Iterator[None]:
    """Replace the errors of a damaged archive by one that names the file."""
    try:
        yield
    except tarfile.ReadError, zipfile.BadZipFile, EOFError, lzma.LZMAError, zlib.error, gzip.BadGzipFile:
        raise ValueError(
            f"{path} is neither a folder nor a tar or zip archive, or it is truncated. Copy or download it again; "
            "extract other kinds of archive first."
        ) from None


def names_in(root: Path) -> list[str]:
    """Return the paths of all files in a folder or an archive."""
    return listed(root) if root.is_dir() else [name for name, _ in files_in(root)]


def files_in(root: Path) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the path and content of each file in a folder or an archive."""
    if root.is_dir():
        for name in listed(root):
            with (root / name).open("rb") as file:
                yield name, file
    else:
        with reading_archive(root):
            yield from _files_in_zip(root) if root.suffix.lower() == ".zip" else _files_in_tar(root)


def _files_in_zip(path: Path) -> Iterator[tuple[str, IO[bytes]]]:
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            if not member.is_dir():
                yield member.filename, io.BytesIO(archive.read(member))


def _files_in_tar(path: Path) -> Iterator[tuple[str, IO[bytes]]]:
    with tarfile.open(path) as archive:
        for member in archive:
            try:
                content = archive.extractfile(member)  # follows links; None for folders
            except KeyError as error:
                raise ValueError(f"{path}: {error}. Pack it with tar's option --dereference.") from None
            if content is not None:
                yield member.name, io.BytesIO(content.read())
