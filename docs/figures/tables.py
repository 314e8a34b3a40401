"""Loads the rows of ``recipes/results``, and formats their means, differences and tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean

from packaging.version import Version

from benchmarks.result_rows import Row, read_rows
from recipes.report.intervals import difference, half_interval

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "recipes" / "results"


def load(name: str, **where: object) -> list[Row]:
    """Return the rows of ``recipes/results/NAME.jsonl`` that have the given values."""
    return [row for row in read_rows(RESULTS / f"{name}.jsonl") if where.items() <= row.items()]


def by_seed(rows: Iterable[Row], column: str) -> dict[int, float]:
    """Return a column by seed. Of several runs with one seed, the last counts."""
    return {row["seed"]: row[column] for row in rows}


def mean(rows: Sequence[Row], column: str, digits: int) -> str:
    """Format a column's mean over the seeds, with its 95 % interval if there are several."""
    values = [*by_seed(rows, column).values()]
    return with_interval(fmean(values), half_interval(values), digits)


def versus(rows: Sequence[Row], baseline: Sequence[Row], column: str, digits: int) -> str:
    """Format the difference to a baseline, paired by seed; empty for the baseline itself, or without a common seed."""
    found = difference(by_seed(rows, column), by_seed(baseline, column))
    return with_interval(found.mean, found.half, digits, "+") if found and rows != baseline else ""


def with_interval(value: float, half: float | None, digits: int, sign: str = "-") -> str:
    """Format a value, and the half-width of its interval if it has one."""
    return f"{value:{sign}.{digits}f}" + ("" if half is None else f" ± {half:.{digits}f}")


def markdown(headings: Sequence[str], lines: Iterable[Sequence[object]], labels: int = 1) -> str:
    """Return a table whose first ``labels`` columns are aligned left, and the others right."""
    rule = ["---"] * labels + ["---:"] * (len(headings) - labels)
    return "\n".join(f"| {' | '.join(map(str, cells))} |" for cells in [headings, rule, *lines])


def stamped(table: str, rows: Sequence[Row]) -> str:
    """Return a table with a line that names the versions and machines of its rows, and says if any is a summary."""
    releases = sorted({Version(row["version"]).release[:2] for row in rows})
    parts = ["Version " + ", ".join(f"{major}.{minor}" for major, minor in releases)]
    parts += dict.fromkeys(row["machine"] for row in rows if row["machine"])
    if any(row.get("summary") for row in rows):
        parts.append("from summaries")
    return f"{table}\n\n*{'; '.join(parts)}.*"
