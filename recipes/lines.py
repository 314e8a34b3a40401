"""Read text, JSON and CSV files in the encodings and dialects that editors, Windows and spreadsheets produce."""

from __future__ import annotations

import codecs
import csv
import gzip
import json
import re
import unicodedata
import warnings
import zlib
from collections.abc import Iterator
from io import StringIO
from itertools import chain
from pathlib import Path
from typing import Any

MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # starts with the UTF-16 mark, so it is tried first
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}

INVISIBLE = {"\ufeff": "", "\u200b": "", "\u00ad": "", "\u00a0": " "}
"""Replacements for byte-order marks (also within concatenated files), zero-width spaces, soft hyphens and no-break
spaces."""

BLOCK_BYTES = 2**20
"""Number of bytes that are decoded at a time."""


def read_text(path: Path) -> str:
    r"""Return the text of a file in UTF-8 or in the encoding of its byte-order mark, optionally compressed with gzip.

    The text is normalized: lines end in ``\n``, accents are composed (NFC), and invisible characters are removed.

    Raises:
        ValueError: if the file cannot be decoded; the message names the file and the line.
    """
    return "".join(read_chunks(path))


def read_chunks(path: Path) -> Iterator[str]:
    """Yield the text of :func:`read_text` in chunks, for files of any size. Chunks are cut only before white space."""
    has_line_feeds = any("\n" in block for block in _decoded_blocks(path))
    pending: list[str] = []
    for block in _decoded_blocks(path):
        block = block if has_line_feeds else block.replace("\r", "\n")
        last_space = max(0, block.rfind(" "), block.rfind("\n"))
        if head := block[:last_space].rstrip("\r"):
            yield _normalize("".join([*pending, head]))
            pending = []
        pending.append(block[len(head) :])
    yield _normalize("".join(pending))


def _normalize(text: str) -> str:
    if "\r" in text:
        text = re.sub("\r+\n", "\n", text)
    for character, replacement in INVISIBLE.items():
        text = text.replace(character, replacement)
    return unicodedata.normalize("NFC", text)


def _decoded_blocks(path: Path) -> Iterator[str]:
    blocks = _blocks(path)
    first = next(blocks, b"")
    encoding = next((name for mark, name in MARKS.items() if first.startswith(mark)), "utf-8")
    decoder, line = codecs.getincrementaldecoder(encoding)(), 1
    for block in chain([first], blocks, [b""]):
        if encoding == "utf-8" and b"\0" in block:
            raise ValueError(
                f"{path} has zero bytes: it is a binary file, or UTF-16 without a byte-order mark. Save it as UTF-8."
            )
        try:
            text = decoder.decode(block, final=not block)
        except UnicodeDecodeError as error:
            line += error.object[: error.start].count(b"\n")
            raise ValueError(
                f"{path} is not {encoding.upper()}: line {line} has the byte 0x{error.object[error.start]:02x}. Save "
                "it as UTF-8. Text from Windows is often WINDOWS-1252: `iconv -f WINDOWS-1252 -t UTF-8` converts it."
            ) from None
        line += text.count("\n")
        yield text


def _blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        compressed = file.read(2) == b"\x1f\x8b"  # the suffix is unreliable: browsers unpack .gz and keep the name
        file.seek(0)
        stream = gzip.GzipFile(fileobj=file) if compressed else file
        try:
            while block := stream.read(BLOCK_BYTES):
                yield block
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise ValueError(f"{path} cannot be unpacked: {error}. Copy or download it again.") from None


def read_lines(path: Path) -> list[str]:
    """Return the lines of a text file, decoded by :func:`read_text`."""
    return read_text(path).removesuffix("\n").split("\n")


def read_json(path: Path) -> Any:
    """Parse a JSON file, decoded by :func:`read_text`.

    Raises:
        ValueError: if the file is not valid JSON; the message names the file and the line.
    """
    try:
        return json.loads(read_text(path))
    except json.JSONDecodeError as error:
        raise ValueError(f"{path} is not valid JSON: {error}.") from None


def read_numbers(path: Path) -> list[dict[str, float]]:
    """The rows of a CSV file of numbers by their columns, also after a spreadsheet has saved it.

    That may be with semicolons or tabs, with decimal commas, and with rows of nothing.

    Raises:
        ValueError: names the line that is no such row, or says that commas may mean one thing or another.
    """
    text = read_text(path)
    separator = max(",;\t", key=text.partition("\n")[0].count)
    cells = csv.reader(StringIO(text), delimiter=separator, skipinitialspace=True)
    names, *lines = [[cell.strip() for cell in line] for line in cells] or [[]]
    if {",", "."} <= {sign for line in lines for cell in line for sign in cell}:
        raise ValueError("it has commas and points in numbers. Save it without separators of thousands")
    rows = []
    for number, line in enumerate(lines, 2):
        if any(line[len(names) :]):
            raise ValueError(f"line {number} has {len(line)} values for {len(names)} columns")
        row: dict[str, float] = {}
        for name, cell in zip(names, line, strict=False):
            try:
                row |= {name: float(cell.replace(",", "."))} if cell else {}
            except ValueError:
                raise ValueError(f"{name} in line {number} is {cell!r}, not a number") from None
        rows += [row] if row else []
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
