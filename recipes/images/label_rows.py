"""Splits a list of labels into rows of words, whatever its separators, quotes, header and row numbers."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from recipes.images.files import SUFFIXES
from recipes.storage.lines import read_lines

_WORD = re.compile(r'[^\s,;|"\u201c\u201d]+')
_DECIMAL = re.compile(r"\d+\.\d+|\d+(\.\d+)?[eE]\+\d+")
_SUFFIXES = tuple(SUFFIXES)


class Row(NamedTuple):
    """A line of a list that is not blank, with its number from 1."""

    path: Path
    line: int
    words: list[str]

    def error(self, problem: str) -> ValueError:
        """Return an error whose message names and quotes this line, and continues with ``problem``."""
        return ValueError(f"Of {self.path}, line {self.line} ({' '.join(self.words)[:80]}) {problem}")


def rows_of(path: Path) -> list[Row]:
    """Return the rows of a list, with forward slashes in paths and ``3`` for ``3.0`` or ``3E+00``.

    Raises:
        ValueError: if the file has no words, or cannot be decoded.
    """
    rows = []
    for number, line in enumerate(read_lines(path), 1):
        if words := [word.strip("'") for word in _WORD.findall(line.replace("\\", "/"))]:
            rows.append(Row(path, number, [_without_decimals(word) for word in words]))
    if not rows:
        raise ValueError(f"{path} is empty. Copy or download it again.")
    return rows


def _without_decimals(word: str) -> str:
    return str(int(float(word))) if _DECIMAL.fullmatch(word) and float(word).is_integer() else word


def image_rows(path: Path, classes: Sequence[str], images: Collection[str]) -> dict[str, tuple[Row, str]]:
    """Return the row and the label of each image in a list, by the image's name without folder and suffix.

    A row's label is the word after its image, or else a training class before it. Rows without an image are skipped.

    Args:
        path: the list.
        classes: the names of the training classes.
        images: names that are images even without a suffix. If there are none, a row starts with its image.

    Raises:
        ValueError: if no row has an image, or an image has no label or two different ones.
    """
    spelling = {name.lower(): name for name in images}
    named_classes = {name for name in classes if not name.isdecimal()}  # a number before the image may count the rows
    rows, found = rows_of(path), dict[str, tuple[Row, str]]()
    for row in rows:
        names = [word.rpartition("/")[2] for word in row.words]
        places = [place for place, name in enumerate(names) if name.lower().endswith(_SUFFIXES)]
        places += [place for place, name in enumerate(names) if name.lower() in spelling or not images]
        if not places:
            continue
        name = names[places[0]]
        name = name.rpartition(".")[0] if name.lower().endswith(_SUFFIXES) else name
        image = spelling.get(name.lower(), name)
        before, after = row.words[: places[0]], row.words[places[0] + 1 :]
        labels = [word for word in (*after, *before) if word in named_classes] or after
        if not labels:
            raise row.error("has no label after its image. Write the class there.")
        earlier, label = found.setdefault(image, (row, labels[0]))
        if label != labels[0]:
            raise row.error(
                f"contradicts line {earlier.line}, where that image has the label {label}. Keep one of them."
            )
    if images and found.keys().isdisjoint(images):
        raise rows[min(1, len(rows) - 1)].error(
            f"should have an image, such as {min(images)}, and its class, but no line names any of the validation "
            "images. Replace the list."
        )
    return found
