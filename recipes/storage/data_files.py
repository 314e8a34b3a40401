"""Tells whether the files at a run's data paths have been edited, apart from those that its data module writes.

Every data setting that names a file, a folder or a pattern such as ``data/*.csv`` is a data path, except a folder whose
key names a place for output, such as ``cache_dir``. The files below one key that share their depth and suffix are one
*kind*, and each kind has a signature:

* Up to 10,000 files and 2 GiB, it covers all names and all content.
* Beyond that, it covers all names, sizes and modification times, and a sample of the content. The times count only
  within one copy of the data, which is recognized by the time of its oldest file or of its folder.

A kind that only one of two runs has does not count, since nothing shows that the module reads it.

A custom module may download, split or cache into its paths. :class:`Writes` notes such files in the user's cache
folder, and their kind then has a second signature without them.
"""

import glob
import hashlib
import os
import re
import stat
import time
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from recipes.configuration import fingerprint
from recipes.configuration.fingerprint import Digest, OutOfTimeError, is_built_in, paths_of, spaced

WHOLE_FILES, WHOLE_BYTES = 10_000, 2**31
"""Number and total size up to which the files of a kind are read whole."""

OUTPUT_KEY = re.compile(r"cache|(^|[._])(logs?|out|outputs?|save|te?mp|work)(_|$)")

OF_PROJECT = re.compile(r"outputs|multirun|logs|.*\.(pyc?|ipynb|sh|md|ya?ml|toml|log|out)")
"""The names of the code, settings and logs in a data path that contains the working directory."""

RESULTS = ({".hydra"}, {"resolved_config.yaml"}, {"multirun.yaml"}, {"index.html", "table.csv"})
"""The entries by which the folder of a run, a sweep or a report is recognized."""

Signatures = dict[str, list[str]]
"""For each kind, such as ``data.root 2 .jpg``, the signature of all files, and that without the module's own."""


class File(NamedTuple):
    """A data file, with the data path below which it lies."""

    top: str
    path: str
    size: int
    modified: int
    changed: int


Listing = dict[str, list[File]]
"""The files of each kind."""


def local_paths(data: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the config key and the absolute path of each data path that exists, given a ``data`` section."""
    for key, text in paths_of(data).items() if is_built_in(data) else _texts("data", data):
        path = os.path.expanduser(text)
        if not text.strip(os.sep) or (OUTPUT_KEY.search(key) and os.path.isdir(path)):
            continue
        if os.path.exists(path):
            yield key, os.path.abspath(path)
        elif os.sep in path and glob.escape(path) != path:
            yield from ((key, os.path.abspath(match)) for match in sorted(glob.glob(path, recursive=True)))


def _texts(key: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, (str, Path)):
        yield key, str(value)
    elif isinstance(value, Mapping):
        for name in value:
            yield from _texts(f"{key}.{name}", value[name])
    elif isinstance(value, Sequence):
        for each in value:
            yield from _texts(key, each)


def listing_of(data: Mapping[str, Any]) -> Listing | None:
    """Return the files at the paths of a ``data`` section; None if listing them takes too long."""
    listing: Listing = defaultdict(list)
    deadline = time.monotonic() + fingerprint.MOST_SECONDS
    for key, top in local_paths(data):
        for path in _walk(top) if os.path.isdir(top) else [top]:
            if time.monotonic() > deadline:
                return None
            with suppress(OSError):  # a dangling link, or a file that has just been removed
                status = os.stat(path)
                if stat.S_ISREG(status.st_mode):
                    depth = path.count(os.sep) - top.count(os.sep)
                    kind = f"{key} {depth} {_suffix(path)}" if depth else key
                    listing[kind].append(File(top, path, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return dict(listing)


def _walk(top: str) -> Iterator[str]:
    """Yield the folders and files below a folder in a fixed order, without hidden ones, code, logs and results."""
    is_project, notes = Path.cwd().is_relative_to(os.path.realpath(top)), str(_notes(top).parent)

    def kept(names: list[str]) -> list[str]:
        return sorted(name for name in names if name[0] != "." and not (is_project and OF_PROJECT.fullmatch(name)))

    for folder, subfolders, names in os.walk(top, followlinks=True):
        yield folder
        if folder == notes or any(marks.issubset([*subfolders, *names]) for marks in RESULTS):
            subfolders.clear()
        else:
            subfolders[:] = kept(subfolders)
            yield from (os.path.join(folder, name) for name in kept(names))


def _suffix(path: str) -> str:
    """Return a file's suffix. One that numbers it, as in ``train.00017``, would make each file a kind."""
    return re.sub(r"\d+", "0", os.path.splitext(path)[1].lower())[:8]


def signatures_of(listing: Listing | None) -> Signatures | None:
    """Return the signatures of some files; None, with a warning, if listing or reading them takes too long."""
    with suppress(OutOfTimeError):
        if listing is not None:
            deadline, found = time.monotonic() + fingerprint.MOST_SECONDS, {}
            written = _written(listing)
            for kind, files in listing.items():
                given = [file for file in files if not written or written.isdisjoint(_marks(file))]
                found[kind] = [_signature(each, deadline) for each in ([files] if given == files else [files, given])]
            return found
    warnings.warn(
        f"Checking all data files took more than {fingerprint.MOST_SECONDS} s, so an edit may go unnoticed. Give "
        "edited data another name.",
        stacklevel=1,
    )
    return None


def _signature(files: Sequence[File], deadline: float) -> str:
    """Return a hash of some files. If they are only sampled, one of their times and two times of their copy follow."""
    is_whole = len(files) <= WHOLE_FILES and sum(file.size for file in files) <= WHOLE_BYTES
    sample = files if is_whole else spaced(files, fingerprint.MOST_FILES)
    digest = Digest()
    digest.add_text("\n".join(f"{file.path[len(file.top) :].replace(os.sep, '/')} {file.size}" for file in files))
    for file in sample:
        if time.monotonic() > deadline:
            raise OutOfTimeError
        digest.add_text(_content(file, WHOLE_BYTES if is_whole else fingerprint.MOST_BYTES // len(sample)))
    if is_whole:
        return str(digest)
    times, of_folder = [file.modified for file in files], 0
    with suppress(OSError):
        of_folder = os.stat(os.path.dirname(files[0].path)).st_mtime_ns
    return f"{digest} {_hash(times)} {min(times)} {of_folder}"


@lru_cache(maxsize=8 * WHOLE_FILES)
def _content(file: File, most: int) -> str:
    digest = Digest()
    with suppress(OSError):  # training fails if it needs that file
        digest.add_file(file.path, most)
    return str(digest)


def are_edited(first: Signatures | None, second: Signatures | None) -> bool:
    """Return whether two runs' signatures are known, and show other data."""
    if not first or not second:
        return False
    if first.keys() - second.keys() and second.keys() - first.keys():
        return True
    return any(all(_differ(a, b) for a in first[kind] for b in second[kind]) for kind in first.keys() & second.keys())


def _differ(first: str, second: str) -> bool:
    content, *times = (a != b for a, b in zip(first.split(" "), second.split(" "), strict=False))
    return content or (bool(times) and times[0] and not all(times[1:]))


class Writes:
    """Notes the files that a custom data module writes into its paths from now on, and at the latest on exit.

    Args:
        data: the ``data`` section of a resolved configuration; None notes nothing.
    """

    def __init__(self, data: Mapping[str, Any] | None) -> None:
        self._data = {} if data is None or is_built_in(data) else data
        self._listing = listing_of(self._data)
        self._is_preparing = True

    def __enter__(self) -> Writes:
        """Return this object."""
        return self

    def __exit__(self, *_: object) -> None:
        """Note the last writes."""
        self.note()

    def note(self) -> None:
        """Note the files that have changed since the last call. The first call ends the preparation of the data.

        A file that the preparation replaces is the module's for good. Any other is only until it changes again, since
        the user may edit a download, or edit the data while a run trains.
        """
        if self._listing is None:
            return
        before = {file.path: file for files in self._listing.values() for file in files}
        self._listing = listing_of(self._data)
        known, new = _written(self._listing or {}), defaultdict(list)
        for file in (file for files in (self._listing or {}).values() for file in files):
            for_good, for_now = _marks(file)
            if for_good not in known and (file.path not in before or _marks(before[file.path])[1] != for_now):
                new[file.top].append(for_good if self._is_preparing and file.path in before else for_now)
        self._is_preparing = False
        for top, marks in new.items():
            try:
                _notes(top).parent.mkdir(parents=True, exist_ok=True)
                with _notes(top).open("a", encoding="ascii") as notes:
                    notes.write("".join(f"{mark}\n" for mark in marks))
            except OSError as error:
                warnings.warn(
                    f"The files that the data module has written to {top} cannot be noted ({error}), so they count as "
                    "edits of the data. Set XDG_CACHE_HOME to a writable folder.",
                    stacklevel=1,
                )


def _notes(top: str) -> Path:
    """Return the list of what data modules have written at a data path. In that path, a module might read it."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(cache, "lightning-slowmo", "written", _hash(top))


def _written(listing: Listing) -> set[str]:
    """Return the marks of the files that data modules have written at the paths of a listing."""
    marks: set[str] = set()
    for top in {file.top for files in listing.values() for file in files}:
        with suppress(OSError, ValueError):
            marks.update(_notes(top).read_text(encoding="ascii").split())
    return marks


def _marks(file: File) -> tuple[str, str]:
    """Return the marks of a file with any content, and with its present one."""
    return _hash(file.path), _hash((file.path, file.size, file.modified))


def _hash(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]
