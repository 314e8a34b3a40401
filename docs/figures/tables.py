"""Loads the rows of ``recipes/results``, and formats their means, differences and tables."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from tabulate import tabulate

from benchmarks.result_rows import Row, grouped, read_rows
from recipes.report.intervals import Difference, difference, half_interval

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "recipes" / "results"


@dataclass(frozen=True)
class Estimate(Difference):
    """A mean over seeds, of values or of differences.

    Attributes:
        rows: the rows from which it is computed, without those that later ones have superseded.
        decimals: the digits that a rounded summary has.
    """

    rows: Sequence[Row] = ()
    decimals: int | None = None


def load(name: str, **where: object) -> list[Row]:
    """Return the rows of ``recipes/results/NAME.jsonl`` that have the given values."""
    return [row for row in read_rows(RESULTS / f"{name}.jsonl") if where.items() <= row.items()]


def _rows_by_seed(rows: Iterable[Row], column: str) -> dict[int, Row]:
    single = [row for row in rows if row["seed"] is not None or not row.get("summary")]
    return {row["seed"]: row for row in single if column in row}


def _values(rows: Mapping[int, Row], column: str) -> dict[int, float]:
    return {seed: row[column] for seed, row in rows.items()}


def by_seed(rows: Iterable[Row], column: str) -> dict[int, float]:
    """Return a column by seed, without the summaries of unknown seeds. Of several rows with a seed, the last counts."""
    return _values(_rows_by_seed(rows, column), column)


def estimate(rows: Sequence[Row], column: str) -> Estimate | None:
    """Return a column's mean over the seeds; None if no row has it."""
    runs = [*_rows_by_seed(rows, column).values()]
    values = [row[column] for row in runs]
    of_runs = Estimate(fmean(values), half_interval(values), len(values), runs) if values else None
    return _of_most_seeds(of_runs, rows, column)


def paired(rows: Sequence[Row], baseline: Sequence[Row], column: str) -> Estimate | None:
    """Return the difference to a baseline, paired by seed; None for the baseline itself, or without a common seed."""
    if rows == baseline:
        return None
    own, others = _rows_by_seed(rows, column), _rows_by_seed(baseline, column)
    found = difference(_values(own, column), _values(others, column))
    runs = [row for seed in own if seed in others for row in (own[seed], others[seed])]
    of_runs = Estimate(found.mean, found.half, found.seeds, runs) if found else None
    summaries = [row for row in rows if "baseline" in row and row["baseline"] == baseline[0]["strategy"]]
    return _of_most_seeds(of_runs, summaries, f"{column}_difference")


def in_percent(rows: Sequence[Row], baseline: Sequence[Row], column: str) -> tuple[list[Row], list[Row]]:
    """Return both with a column in percent of the baseline's mean over their common seeds; no rows without any."""
    values = by_seed(baseline, column)
    common = [values[seed] for seed in by_seed(rows, column) if seed in values]
    if not common:
        return [], []
    unit = fmean(common) / 100
    own, others = ([row | {column: row[column] / unit} for row in each] for each in (rows, baseline))
    return own, others


def _of_most_seeds(of_runs: Estimate | None, rows: Sequence[Row], column: str) -> Estimate | None:
    """Choose between the runs and the summaries, which cannot be pooled. Among equals, runs and then later rows win."""
    found = [of_runs] if of_runs else []
    for row in reversed(rows):
        if row.get("summary") and row["seed"] is None and column in row:
            half, seeds = row.get(f"{column}_interval"), row.get("seeds", 1)
            found.append(Estimate(row[column], half, seeds, [row], row.get("decimals")))
    return max(found, key=lambda each: each.seeds, default=None)


def sources(*estimates: Estimate | None) -> list[Row]:
    """Return the rows behind some figures, for their table's caption."""
    return [row for each in estimates if each for row in each.rows]


def sources_of_means(groups: Iterable[Sequence[Row]], *columns: str) -> list[Row]:
    """Return the rows behind the means of some columns in some groups of rows."""
    return sources(*(estimate(rows, column) for rows in groups for column in columns))


def mean(rows: Sequence[Row], column: str, digits: int, interval: bool = True) -> str:
    """Format :func:`estimate`, by default with its 95 % interval."""
    found = estimate(rows, column)
    return with_interval(found.mean, found.half if interval else None, found.decimals or digits) if found else ""


def versus(rows: Sequence[Row], baseline: Sequence[Row], column: str, digits: int) -> str:
    """Format :func:`paired`, in bold if its interval excludes zero."""
    if not (found := paired(rows, baseline, column)):
        return ""
    text = with_interval(found.mean, found.half, found.decimals or digits, "+")
    return f"**{text}**" if found.is_seen else text


def with_interval(value: float, half: float | None, digits: int, sign: str = "-") -> str:
    """Format a value, and the half-width of its interval if it has one."""
    return f"{value:{sign}.{digits}f}" + ("" if half is None else f" ± {half:.{digits}f}")


def markdown(headings: Sequence[str], lines: Iterable[Sequence[object]], labels: int = 1) -> str:
    """Return a table whose first ``labels`` columns are aligned left, and the others right."""
    head, *cells = ([str(cell).replace("|", r"\|") for cell in line] for line in [headings, *lines])
    return tabulate(cells, head, "pipe", disable_numparse=True, stralign="right", colalign=["left"] * labels)


def caption(rows: Sequence[Row]) -> str:
    """Return a line with the known machines, versions and commits of some rows, which says if any is a summary."""
    parts = [*dict.fromkeys(row["machine"] for row in rows if row["machine"]), code_of(rows)]
    if summaries := sum(row.get("summary", False) for row in rows):
        parts.append("from summaries" if summaries == len(rows) else "partly from summaries")
    text = "; ".join(part for part in parts if part)
    return f"*{text[0].upper()}{text[1:]}.*" if text else ""


def versions_of(rows: Sequence[Row]) -> str:
    """Name the versions that made some rows. A development version counts as the release that followed it."""
    found = {version for row in rows for version in re.findall(r"(?<![\d.])(\d+)\.(\d+)", row["version"] or "")}
    return _listed("version", [".".join(each) for each in sorted(found, key=lambda each: tuple(map(int, each)))])


def code_of(rows: Sequence[Row]) -> str:
    """Name the versions and commits that made some rows."""
    commits = [*dict.fromkeys(_short(row["commit"]) for row in rows if row["commit"])]
    if commits and not all(row["commit"] for row in rows):
        commits.append("unrecorded ones")
    return "; ".join(filter(None, (versions_of(rows), _listed("commit", commits))))


def _short(commit: str) -> str:
    digest, _, edits = commit.partition(" ")
    return f"{digest[:8]} with edits" if edits else digest[:8]


def _listed(noun: str, names: Sequence[str]) -> str:
    if not names:
        return ""
    *first, last = names
    return f"{noun}s {', '.join(first)} and {last}" if first else f"{noun} {last}"


def source(name: str) -> str:
    """Return the caption for a picture or a paragraph that rests on all rows of ``recipes/results/NAME.jsonl``."""
    return caption(load(name))


def stamped(table: str, rows: Sequence[Row]) -> str:
    """Return a table with the :func:`caption` of its rows."""
    return f"{table}\n\n{caption(rows)}".rstrip()


def per_machine(rows: Sequence[Row], table: Callable[[list[Row]], str]) -> str:
    """Return a table for each machine, because times and memory compare only within one."""
    return "\n\n".join(stamped(table(own), own) for own in grouped(rows, "machine").values())


def pivot(rows: Sequence[Row], heading: Callable[[Row], str], cell: Callable[[Row], str]) -> str:
    """Return each machine's table with a line per strategy and a column per heading. A cell shows its last row."""

    def table(own: list[Row]) -> str:
        cells = {(row["strategy"], heading(row)): cell(row) for row in own}
        headings, strategies = dict.fromkeys(map(heading, own)), grouped(own, "strategy")
        lines = [(f"`{name}`", *(cells.get((name, each), "") for each in headings)) for name in strategies]
        return markdown(("strategy", *headings), lines)

    shown = {(row["machine"], row["strategy"], heading(row)): row for row in rows}
    return per_machine([*shown.values()], table)
