"""Hashes the content of a run's data, so that other data can be told from a copy in another place.

A fingerprint covers:

* the tokens of text and of translations;
* all pixels and labels of the digits, MNIST and CIFAR-10;
* all file names and labels of ``data=imagenet``, and in each split the sizes of up to 10,000 images and the content of
  up to 500;
* the name and content of the file at ``data.path`` or ``data.root`` of a custom DataModule. Of a folder, it covers the
  first 10,000 names and sizes, and up to 550 files, among them the rarest kinds, such as labels.

Content above 256 MiB is sampled, and reading ends after a minute. A copy of sampled data must keep the last component
of its path. :mod:`recipes.storage.data_files` finds the edits outside the sample, and those at a custom module's other
paths. Runs store their fingerprints, so what is hashed must not change.
"""

import hashlib
import math
import os
import time
import unicodedata
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from recipes.configuration.settings import PLACES

MOST_BYTES = 2**28
"""Size up to which an array or a set of files is hashed whole. Of a larger one, this much is read in spaced blocks."""

BLOCK_BYTES = 2**16

MOST_FILES = 500
"""Number of files up to which all are read. Of more, an evenly spaced sample is."""

MOST_ENTRIES = 10_000
"""Number of files and subfolders at which the listing of a folder ends, and of files whose sizes are looked up."""

MOST_RARE_FILES = 50
"""Number of files that are read besides the sample of a folder, because few are like them, as with labels."""

MOST_SECONDS = 60
"""Time after which no further file is read. The other ranks wait meanwhile."""

OF_FOLDER = "folder:"
"""Prefix of the fingerprint of a custom data module's folder, which may hold more than the data, such as caches."""

DETAILS = "+"
"""Separates the hash of a sample from that of the other files, which 0.16 and slow file systems leave out."""


class OutOfTimeError(Exception):
    """Ends a hash after ``MOST_SECONDS``."""


class Digest:
    """A hash of texts, arrays and files, whose cost has a bound.

    Attributes:
        is_partial: whether some content has been left out.
    """

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self.is_partial = False
        self._deadline = time.monotonic() + MOST_SECONDS
        self._sampled: list[Sequence[str | Path]] = []
        self._rare: list[str] = []

    def __str__(self) -> str:
        return self._hash.hexdigest()[:16]

    def add_text(self, text: str) -> None:
        """Add a text. Accents are composed, since macOS decomposes those in file names."""
        self._hash.update(unicodedata.normalize("NFC", text).encode(errors="surrogatepass") + b"\0")

    def add_array(self, array: Any) -> None:
        """Add the shape and the elements of a numpy array."""
        self.add_text(str(array.shape))
        content = array.ravel().view("uint8")
        self._add_blocks(len(content), MOST_BYTES, lambda start: content[start : start + BLOCK_BYTES])

    def add_files(self, paths: Sequence[str | Path]) -> None:
        """Add the content of some files. One that cannot be read is left out: training fails if it needs that file."""
        sample = spaced(paths, MOST_FILES)
        if len(sample) < len(paths):
            self.is_partial = True
            self._sampled.append(paths)
        for path in sample:
            self._check_time()
            try:
                self.add_file(path, MOST_BYTES // len(sample))
            except OSError:
                self.is_partial = True

    def add_path(self, path: str) -> None:
        """Add a file or a folder. Anything else, such as a URL or a data set's name on a hub, counts as spelled."""
        local = os.path.expanduser(path)
        if os.path.isdir(local):
            files = [entry for entry, is_file in islice(self._entries(local), MOST_ENTRIES) if is_file]
            self.add_text("\n".join(Path(file).relative_to(local).as_posix() for file in files))
            self.add_files(files)
            if len(files) > MOST_FILES:
                self._rare += _rarest(files)
        elif os.path.isfile(local):
            self.add_files([local])
        else:
            self.add_text(path)

    def details(self) -> Digest | None:
        """Return a hash of the sizes of the sampled sets of files, and of their rare files; None without a sample."""
        if not self._sampled:
            return None
        details = Digest()
        details._deadline = self._deadline
        details.add_files(self._rare)
        for paths in self._sampled:
            for path in spaced(paths, MOST_ENTRIES):
                self._check_time()
                with suppress(OSError):
                    details.add_text(str(os.stat(path).st_size))
        return details

    def _check_time(self) -> None:
        if time.monotonic() > self._deadline:
            raise OutOfTimeError

    def add_file(self, path: str | Path, most: int) -> None:
        """Add the content of a file, or evenly spaced blocks if it has more than ``most`` bytes."""
        with open(path, "rb") as file:

            def block(start: int) -> bytes:
                self._check_time()
                file.seek(start)
                return file.read(BLOCK_BYTES)

            self._add_blocks(os.fstat(file.fileno()).st_size, most, block)

    def _add_blocks(self, size: int, most: int, block: Callable[[int], Any]) -> None:
        self.add_text(str(size))
        self.is_partial |= size > most
        for start in range(0, size, BLOCK_BYTES * max(1, math.ceil(size / most))):
            self._hash.update(block(start))

    def _entries(self, folder: str) -> Iterator[tuple[str, bool]]:
        """Yield a folder and all that is below it and not hidden, in a fixed order, each with whether it is a file."""
        subfolders, others = [], []
        try:
            with os.scandir(folder) as entries:
                for entry in entries:  # which know their kind without a further call to the file system
                    self._check_time()
                    if entry.name.startswith("."):
                        continue
                    try:
                        is_folder, is_file = entry.is_dir(), entry.is_file()
                    except OSError:  # a link that cannot be followed
                        is_folder = is_file = False
                    if is_folder:
                        subfolders.append(entry.path)
                    else:
                        others.append((entry.path, is_file))
        except OSError:
            return
        yield folder, False
        yield from sorted(others)
        for subfolder in sorted(subfolders):
            self._check_time()
            yield from self._entries(subfolder)


def spaced[Item](items: Sequence[Item], most: int) -> Sequence[Item]:
    """Return an evenly spaced sample of at most ``most`` items."""
    return items[:: math.ceil(len(items) / most) or 1]


def _rarest(files: Sequence[str]) -> list[str]:
    """Return the files that share their depth and their suffix with the fewest others."""
    kinds = {file: (file.count(os.sep), os.path.splitext(file)[1]) for file in files}
    counts = Counter(kinds.values())
    return sorted(files, key=lambda file: counts[kinds[file]])[:MOST_RARE_FILES]


def paths_of(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the values of ``data.root`` and ``data.path`` by these keys, given a configuration's ``data`` section."""
    given = {key: settings.get(key.removeprefix("data.")) for key in PLACES}
    return {key: str(path) for key, path in given.items() if isinstance(path, (str, Path))}


def is_built_in(settings: Mapping[str, Any]) -> bool:
    """Return whether a configuration's ``data`` section names a data module of the recipes."""
    return str(settings.get("_target_")).startswith("recipes.")


def data_identity(settings: Mapping[str, Any], module: Any, digest: Digest | None = None) -> dict[str, Any]:
    """Return the fields ``data_paths`` and ``data_fingerprint`` of a run's record.

    The last components of the paths count too, unless all that the module reads has been hashed. What is hashed never
    depends on the speed of the file system: a hash that runs out of time is left out, with a warning.

    Args:
        settings: the ``data`` section of the resolved configuration.
        module: the data module. Of a custom one, only the files at its paths are read.
        digest: an empty digest to use, from which the caller learns whether the data were only sampled.
    """
    paths, digest, fingerprint = paths_of(settings), digest or Digest(), None
    try:
        fingerprint = _fingerprint(digest, list(paths.values()), module)
        if details := digest.details():
            fingerprint = f"{fingerprint}{DETAILS}{details}"
    except OutOfTimeError:
        outcome = "they have no fingerprint" if fingerprint is None else "their fingerprint covers only a sample"
        warnings.warn(
            f"Reading {' and '.join(paths.values()) or 'the data'} took more than {MOST_SECONDS} s, so {outcome}. "
            "Give other data another last path component, so that reports keep them apart.",
            stacklevel=1,
        )
    return {"data_paths": paths, "data_fingerprint": fingerprint}


def _fingerprint(digest: Digest, paths: Sequence[str], module: Any) -> str | None:
    """Add the data to a digest, and return the fingerprint without its details; None if there is nothing to hash."""
    # A user's subclass may read other files, or draw its data from the seed.
    is_ours = type(module).__module__.startswith("recipes.") and hasattr(module, "_add_content")
    prefix = ""
    if is_ours:
        module._add_content(digest)
    elif paths:
        for path in paths:
            digest.add_path(path)
        prefix = OF_FOLDER if any(os.path.isdir(os.path.expanduser(path)) for path in paths) else ""
    else:
        return None
    if digest.is_partial or not is_ours:
        digest.add_text(" ".join(Path(path).name for path in paths))
    return f"{prefix}{digest}"


def are_different(first: str | None, second: str | None) -> bool:
    """Return whether two fingerprints are known, and disagree in a hash that both have."""
    if first is None or second is None:
        return False
    return any(a != b for a, b in zip(first.split(DETAILS), second.split(DETAILS), strict=False))
