"""Reads a list of labels as a table, whatever its separators, quotes, header and row numbers.

A line is split by the ``csv`` module if the list has a separator or quotes. Otherwise it is split at spaces, except
within the names of known classes and images.
"""

import csv
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from recipes.images.files import SUFFIXES
from recipes.images.label_columns import label_columns, prediction_columns
from recipes.storage.lines import iterate_lines

WORDNET_ID = re.compile(r"n\d{8}")

SEPARATORS = "\t;,|"
"""The separators of columns, in order of preference: a table with semicolons may have decimal commas."""

_SAMPLED_LINES = 1000
_WORD = re.compile(r'[^\s,;|"\u201c\u201d]+')
_QUOTED = re.compile(r'"[^"]*"')
_DECIMAL = re.compile(r"\d+\.\d+|\d+(\.\d+)?[eE]\+\d+|\d+,0{1,2}")
_SUFFIXES = tuple(SUFFIXES)


class Row(NamedTuple):
    """A line of a list that is not blank, with its number from 1, its words, and its cells if it has a separator."""

    path: Path
    line: int
    words: list[str]
    cells: Sequence[str] = ()

    def error(self, problem: str) -> ValueError:
        """Return an error whose message names and quotes this line, and continues with ``problem``."""
        return ValueError(f"Of {self.path}, line {self.line} ({' '.join(self.words)[:80]}) {problem}")


def rows_of(path: Path, classes: Collection[str] = (), images: Collection[str] = ()) -> list[Row]:
    """Return the rows of a list, with forward slashes in paths and ``3`` for ``3.0`` or ``3E+00``.

    Args:
        path: the list.
        classes: names that are one word although they have spaces.
        images: likewise, the names of images, without folder and suffix.

    Raises:
        ValueError: if the file has no words, or cannot be decoded.
    """
    rows = list(split(path, enumerate(iterate_lines(path), 1), classes, images))
    if not rows:
        raise ValueError(f"{path} is empty. Copy or download it again.")
    return rows


def split(
    path: Path, lines: Iterable[tuple[int, str]], classes: Collection[str] = (), images: Collection[str] = ()
) -> Iterator[Row]:
    """Yield the rows of some numbered lines of a list. The other arguments are those of :func:`rows_of`."""
    lines = ((number, line.replace("\\", "/")) for number, line in lines if line.strip())
    first = list(islice(lines, _SAMPLED_LINES))
    separator, known = _separator([line for _, line in first]), set(classes)
    names = _Names(classes, images)
    for number, line in chain(first, lines):
        if not (words := words_in(line)):
            continue
        cells = []
        if separator or '"' in line:
            line = line.replace("\u201c", '"').replace("\u201d", '"')
            try:
                cells = next(csv.reader([line], delimiter=separator or " ", skipinitialspace=True))
            except csv.Error as error:
                raise Row(path, number, words).error(f"cannot be split: {error}. Correct that line.") from None
        cells = [cell.strip() if cell.strip() in known else _plain(cell.strip()) for cell in cells]
        yield Row(path, number, names.joined(words), cells)


def _separator(lines: Sequence[str]) -> str | None:
    """Return the separator that most lines have outside quotes; None if less than half of them have one."""
    unquoted = [_QUOTED.sub("", line) for line in lines]
    counts = {sign: sum(sign in line for line in unquoted) for sign in SEPARATORS}
    best = max(counts, key=counts.__getitem__)
    return best if 2 * counts[best] >= len(lines) else None


def words_in(text: str) -> list[str]:
    """Split a text at spaces, separators and quotes."""
    return [_plain(word) for word in _WORD.findall(text)]


def _plain(word: str) -> str:
    """Remove single quotes, and the decimals of a whole number."""
    word = word.strip("'")
    if _DECIMAL.fullmatch(word) and (number := float(word.replace(",", "."))).is_integer():
        return str(int(number))
    return word


def _stem(path: str) -> str:
    """Return a file's name without its folder and without the suffix of an image."""
    name = path.rpartition("/")[2]
    return name.rpartition(".")[0] if name.lower().endswith(_SUFFIXES) else name


class _Names:
    """The classes and images whose names have several words."""

    def __init__(self, classes: Collection[str], images: Collection[str]) -> None:
        self._classes = {" ".join(words_in(name)): name for name in classes if not _WORD.fullmatch(name)}
        self._images = {" ".join(words_in(name)).lower(): name for name in images if not _WORD.fullmatch(name)}
        self._longest = max((name.count(" ") + 1 for name in (*self._classes, *self._images)), default=1)

    def joined(self, words: list[str]) -> list[str]:
        """Return a line's words with each of these names as one. Of two names that start alike, the longer counts."""
        found, start = [], 0
        while start < len(words):
            name, length = words[start], 1
            for count in range(2, min(self._longest, len(words) - start) + 1):
                text = " ".join(words[start : start + count])
                image = None if "/" in text.partition(" ")[2] else self._images.get(_stem(text).lower())
                if longer := self._classes.get(text) or image:
                    name, length = longer, count
            found.append(name)
            start += length
        return found


def image_rows(path: Path, classes: Sequence[str], images: Collection[str]) -> dict[str, tuple[Row, str]]:
    """Return the row and the label of each image in a list, by the image's name without folder and suffix.

    A row's label is in the column that the header names. Without one, it is the row's training class, or else what
    follows its image. Rows without an image are skipped.

    Args:
        path: the list.
        classes: the names of the training classes.
        images: names that are images even without a suffix. If there are none, a row starts with its image.

    Raises:
        ValueError: if no row has an image, or an image has no label or two different ones.
    """
    spelling, known = {name.lower(): name for name in images}, set(classes)
    rows, found = rows_of(path, classes, images), dict[str, tuple[Row, str]]()
    header = None
    for row in rows:
        cells, place = _with_image(row, spelling)
        if place is None:
            if not found and _is_header(row, known):
                header = row
            continue
        image = spelling.get(_stem(cells[place]).lower(), _stem(cells[place]))
        labels = _labels(row, cells, place, header, known)
        if not labels:
            raise row.error("has no label after its image. Write the class there.")
        earlier, label = found.setdefault(image, (row, labels[0]))
        if images and image not in images:
            continue
        if len(labels) > 1:
            raise row.error(
                f"has the labels {labels[0]} and {labels[1]}. Add a header that names only the right column `label`."
            )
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


def _is_header(row: Row, classes: set[str]) -> bool:
    """Return whether a row without an image has titles of labels or predictions, and not the class of a lost image."""
    has_titles = bool(label_columns(row.words) or prediction_columns(row.words))
    return has_titles and len(row.words) > 1 and all(word.isdecimal() or word not in classes for word in row.words)


def _with_image(row: Row, spelling: Collection[str]) -> tuple[Sequence[str], int | None]:
    """Return a row's cells, or its words if no cell is an image, and the index of the image among them."""
    for cells in (row.cells, row.words):
        files = [place for place, cell in enumerate(cells) if cell.lower().endswith(_SUFFIXES)]
        stems = [
            place for place, cell in enumerate(cells) if cell and (_stem(cell).lower() in spelling or not spelling)
        ]
        places = [place for place in files if place in stems] or files or stems
        if places and (cells is row.words or (len(cells) > 1 and places[0] in stems)):
            return cells, places[0]
    return row.words, None


def _labels(row: Row, cells: Sequence[str], place: int, header: Row | None, classes: Collection[str]) -> list[str]:
    """Return the distinct labels in a row whose image is at an index."""
    titles = _titles(header, row, cells)
    if not any(titles[place : place + 1]):  # a heading above the table, and not its header
        titles = ()
    predictions = prediction_columns(titles)
    others = [index for index in (*range(place + 1, len(cells)), *range(place)) if index not in predictions]
    stated = label_columns(titles, place)
    values = {index: _label_in(cells[index], classes) for index in others if cells[index]}
    if stated:
        values = {index: value for index, value in values.items() if index in stated}
    elif header is not None and predictions and not any(index > place or values[index] in classes for index in values):
        raise header.error("names a column of predictions, but none of labels. Add a column `label`.")
    # A number before the image may count the rows.
    names = [value for value in values.values() if value in classes and not value.isdecimal()]
    if names or stated:
        return list(dict.fromkeys(names or values.values()))
    return [value for index, value in values.items() if index > place][:1]


def _titles(header: Row | None, row: Row, cells: Sequence[str]) -> Sequence[str]:
    """Return the header's title of each cell of a row; nothing if they cannot be matched.

    Raises:
        ValueError: if they cannot, although the header names predictions.
    """
    if header is None:
        return ()
    is_table = cells is row.cells and len(header.cells) > 1
    titles = header.cells if is_table else header.words
    if len(cells) == len(titles) + 1 and cells[0].isdecimal() and titles[0] and cells[-1]:
        return ["", *titles]  # R writes no title above its row numbers
    if is_table or len(titles) == len(cells):
        return titles
    if prediction_columns(titles) and label_columns(titles):
        raise row.error(f"does not have the {len(titles)} columns of line {header.line}. Separate them with commas.")
    return ()


def _label_in(cell: str, classes: Collection[str]) -> str:
    """Return a cell without the boxes or the description that may follow its label, as in Kaggle's list."""
    first, *rest = cell.split()
    has_boxes = len(rest) >= 4 and all(word.isdecimal() for word in rest[:4])
    return first if cell not in classes and (has_boxes or WORDNET_ID.fullmatch(first)) else cell


def without_predictions(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield the rows of a table without the columns that its first line names as predictions."""
    left_out: list[int] | None = None
    for row in rows:
        if left_out is None:
            is_header = len(row.cells) > 1 and not any(cell.lower().endswith(_SUFFIXES) for cell in row.cells)
            left_out = prediction_columns(row.cells) if is_header else []
        cells = [cell for index, cell in enumerate(row.cells) if cell and index not in left_out]
        yield row._replace(words=cells or [""], cells=cells) if left_out else row
