"""Reads text, JSON and CSV files. All are UTF-8, and those with the suffix ``.gz`` are compressed with gzip."""

import csv
import io
import json
import re
import sys
import unicodedata
import warnings
import zlib
from collections.abc import Iterator
from gzip import BadGzipFile
from pathlib import Path
from typing import IO, Any

INVISIBLE = {"\ufeff": "", "\u200b": "", "\u00ad": "", "\u00a0": " "}
"""Replacements for byte-order marks within concatenated files, zero-width spaces, soft hyphens and no-break spaces."""

BLOCK_CHARACTERS = 2**20
"""Number of characters that are decoded at a time."""

MAX_CSV_BYTES, MAX_CSV_ROWS, MAX_CSV_CELLS = 2**28, 2_000_000, 50_000_000
"""Limits of a CSV file. Empty cells count, and the ``csv`` module limits a cell to 131,072 characters."""

_NOT_TEXT = re.compile("[\0\udc80-\udcff]")  # zero bytes, and what surrogateescape makes of undecodable ones


def read_text(path: Path) -> str:
    r"""Return a file's text, normalized: lines end in ``\n``, accents are composed, and invisible characters are gone.

    Raises:
        ValueError: if the file is not UTF-8; the message names the file and the line.
    """
    return "".join(read_chunks(path))


def read_chunks(path: Path) -> Iterator[str]:
    """Yield the text of :func:`read_text` in chunks of bounded size, cut before white space where there is any."""
    has_line_feeds = any("\n" in block for block in _blocks(path))
    rest = ""
    for block in _blocks(path):
        text = rest + (block if has_line_feeds else block.replace("\r", "\n"))
        end = len(text[: max(0, text.rfind(" "), text.rfind("\n"))].rstrip("\r"))
        if not end and len(text) > BLOCK_CHARACTERS:
            end = next((index for index in range(len(text) - 1, 0, -1) if _stands_alone(text[index])), len(text))
        if end:
            yield _normalize(text[:end])
        rest = text[end:]
    yield _normalize(rest)


def _stands_alone(character: str) -> bool:
    """Return whether normalization never joins a character to those before it, as it does accents and Hangul's jamo."""
    is_jamo = "\u1160" <= character <= "\u11ff"
    return not is_jamo and not unicodedata.category(character).startswith(("M", "C", "Lm"))


def _normalize(text: str) -> str:
    if "\r" in text:
        text = re.sub("(?<!\r)\r+\n", "\n", text)
    for character, replacement in INVISIBLE.items():
        text = text.replace(character, replacement)
    return unicodedata.normalize("NFC", text)


def _blocks(path: Path) -> Iterator[str]:
    import fsspec  # a command's --help does not wait for this import

    compression = "gzip" if path.suffix.lower() == ".gz" else None
    try:
        with fsspec.open(path, "rt", compression, encoding="utf-8-sig", errors="surrogateescape", newline="\n") as file:
            yield from _checked_blocks(file, str(path))
    except (EOFError, BadGzipFile, zlib.error) as error:
        raise ValueError(
            f"{path} cannot be unpacked: {error}. Copy or download it again, or remove .gz from the name of plain text."
        ) from None


def _checked_blocks(file: IO[str], name: str) -> Iterator[str]:
    line = 1
    while block := file.read(BLOCK_CHARACTERS):
        if found := _NOT_TEXT.search(block):
            line += block.count("\n", 0, found.start())
            raise ValueError(
                f"{name} is not UTF-8 text: line {line} has the byte 0x{ord(found[0]) % 256:02x}. Save it as UTF-8, or "
                "convert it with `iconv -f UTF-16 -t UTF-8` or `iconv -f WINDOWS-1252 -t UTF-8`. Gzipped text needs "
                "the suffix .gz, and other archives must be unpacked."
            )
        line += block.count("\n")
        yield block


def read_lines(path: Path) -> list[str]:
    """Return the lines of a text file, decoded by :func:`read_text`."""
    return read_text(path).removesuffix("\n").split("\n")


def iterate_lines(path: Path) -> Iterator[str]:
    """Yield the lines of :func:`read_lines`, for files of any size."""
    rest = ""
    for chunk in read_chunks(path):
        *lines, last = chunk.split("\n")
        for line in lines:
            yield rest + line
            rest = ""
        rest += last
    if rest:
        yield rest


def read_standard_input() -> list[str]:
    """Return the lines of the standard input, decoded and normalized as those of a file are.

    Raises:
        ValueError: if it is not UTF-8; the message names the line.
    """
    stream = io.TextIOWrapper(io.BytesIO(sys.stdin.buffer.read()), "utf-8-sig", "surrogateescape", newline="\n")
    text = _normalize("".join(_checked_blocks(stream, "The standard input")))
    end = "\n" if "\n" in text else "\r"
    return text.removesuffix(end).split(end) if text else []


def read_json(path: Path) -> Any:
    """Parse a JSON file, decoded by :func:`read_text`.

    Raises:
        ValueError: if the file is not valid JSON; the message names the file and the line.
    """
    try:
        return json.loads(read_text(path))
    except (json.JSONDecodeError, RecursionError) as error:
        raise ValueError(f"{path} is not valid JSON: {error}.") from None


def read_numbers(path: Path, key: str | None = None) -> list[dict[str, float]]:
    """Return the rows of a CSV logger's file by column name, without empty cells and columns that have no number.

    Args:
        path: the file.
        key: a column that the file must have.

    Raises:
        ValueError: if the file is damaged, or beyond the limits above.
    """
    if path.stat().st_size > MAX_CSV_BYTES or not path.is_file():  # a pipe or a device may never end
        raise ValueError(f"it is not a regular file of at most {MAX_CSV_BYTES // 2**20} MiB")
    text = read_text(path)
    lines, columns = text.count("\n"), text.partition("\n")[0].count(",") + 1
    if lines > MAX_CSV_ROWS or max(lines * columns, text.count(",")) > MAX_CSV_CELLS:
        raise ValueError(f"it is beyond the limit of {MAX_CSV_ROWS:,} rows and {MAX_CSV_CELLS:,} cells")
    reader = csv.DictReader(io.StringIO(text), restval="", skipinitialspace=True)
    rows, words = [], dict[str, str]()
    try:
        if key is not None and text.strip() and key not in (reader.fieldnames or ()):
            raise ValueError(f"its first line has no column {key!r}. Save it with commas and decimal points")
        for cells in reader:
            if any(cells.pop(None, ())):
                raise ValueError(f"line {reader.line_num} has more values than there are columns")
            row = {}
            for name, cell in cells.items():
                try:
                    if cell.strip():
                        row[name] = float(cell)
                except ValueError:
                    words.setdefault(name, f"{name} in line {reader.line_num} is {cell[:40]!r}, not a number")
            if row:
                rows.append(row)
    except csv.Error as error:
        raise ValueError(f"line {reader.reader.line_num} cannot be split: {error}") from None
    numeric = {key}.union(*rows)
    if problem := next((problem for name, problem in words.items() if name in numeric), None):
        raise ValueError(problem)
    return rows


def read_pairs(source: Path, target: Path) -> list[tuple[str, str]]:
    """Return the sentence pairs of two line-aligned files. Pairs with a blank side are skipped, with a warning.

    Raises:
        ValueError: if the files have different numbers of lines, or contain no pair.
    """
    sides = [read_lines(path) for path in (source, target)]
    for longer, other in (sides, sides[::-1]):
        while len(longer) > len(other) and not longer[-1].strip():
            longer.pop()
    if len(sides[0]) != len(sides[1]):
        raise ValueError(
            f"{source} has {len(sides[0])} lines and {target} has {len(sides[1])}: sentence pairs must stand on the "
            "same lines."
        )
    pairs = [pair for pair in zip(*sides, strict=True) if all(side.strip() for side in pair)]
    if not pairs:
        raise ValueError(f"{source} and {target} have no sentences.")
    if len(pairs) < len(sides[0]):
        left_out = len(sides[0]) - len(pairs)
        warnings.warn(f"{left_out} pairs of {source} and {target} are left out: a side is blank.", stacklevel=2)
    return pairs
