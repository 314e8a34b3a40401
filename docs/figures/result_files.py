"""Reads the Markdown tables that the benchmarks and the reports have written to ``recipes/results``."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "recipes" / "results"

Row = dict[str, str]
"""The cells of a row by their headings. Of equal headings, the first counts."""


def read(file: str) -> str:
    """Return the text of a result file."""
    return (RESULTS / file).read_text(encoding="utf-8")


def tables(file: str) -> list[str]:
    """Return the tables of a file as they are written."""
    return re.findall(r"^\|.*(?:\n\|.*)+", read(file), re.MULTILINE)


def rows(file: str, index: int = 0) -> dict[str, Row]:
    """Return the rows of one of a file's tables, by their first cells."""
    return {next(iter(row.values())): row for row in parsed(tables(file)[index])}


def tasks(folder: str, index: int = 0) -> dict[str, dict[str, Row]]:
    """Return the rows of a table of ``benchmarks.accuracy``, by task and strategy."""
    found: dict[str, dict[str, Row]] = {}
    for row in parsed(tables(f"{folder}/table.md")[index]):
        if row["task"]:
            strategies = found[row["task"].partition(":")[0]] = {}
        strategies[row[""]] = row
    return found


def values_by_seed(file: str) -> dict[str, dict[int, float]]:
    """Return each run's final metric by seed, from a report's CSV file."""
    return {
        row["run"]: dict(zip(map(int, row["seeds"].split()), map(float, row["values"].split()), strict=True))
        for row in csv.DictReader(read(file).splitlines())
    }


def parsed(table: str) -> list[Row]:
    """Return the rows of a Markdown table."""
    headings, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return [{heading: cells[headings.index(heading)] for heading in headings} for cells in lines]


def number(cell: str) -> float:
    """Return the number with which a cell starts."""
    return float(cell.strip("*").split()[0].replace(",", ""))


def version(*files: str) -> str:
    """Return the minor versions that have measured some files, such as "0.8, 0.10".

    Raises:
        ValueError: if a file names none.
    """
    found = set()
    for file in files:
        if not (named := re.findall(r"lightning_slowmo (\d+\.\d+)", read(file))):
            raise ValueError(f"{file} names no version. End it with 'Measured with lightning_slowmo X.Y.Z.'")
        found.update(named)
    return ", ".join(sorted(found, key=Version))


def markdown(headings: Sequence[str], lines: Iterable[Sequence[str]], labels: int = 1) -> str:
    """Return a table whose first ``labels`` columns are aligned left, and the others right."""
    rule = ["---"] * labels + ["---:"] * (len(headings) - labels)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [headings, rule, *lines])
