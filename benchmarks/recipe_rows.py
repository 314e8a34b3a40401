"""Append a result row for each finished run of the recipes' experiments, or the rows that someone has sent.

    python -m benchmarks.recipe_rows outputs/reproduce/cifar10_long --out recipes/results/accuracy/cifar10_long.jsonl
    python -m benchmarks.recipe_rows rows.jsonl --out recipes/results/papers/runs.jsonl

A row's ``settings`` say how the run differs from its experiment, and its ``inventory`` which data it has found. The
tables keep such runs apart. Nothing is appended if a row is faulty, and no row is appended twice.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from packaging.version import Version

from benchmarks.result_rows import Row, add_out_argument, append_row, machine, read_rows
from recipes.configuration.config import check_value
from recipes.report.runs import find
from recipes.report.stored_rows import row_of

COLUMNS = {
    **dict.fromkeys(("table", "strategy", "settings", "metric", "version"), str),
    **dict.fromkeys(("machine", "commit"), str | None),
    **dict.fromkeys(("workers", "steps"), int),
    "seed": int | None,
}
"""The types of the columns that every row of a recipe has, even a summary."""

OF_A_RUN = {"seed": int, "value": float}
"""The further columns of a row that is no summary."""

DESCRIPTION = {
    **dict.fromkeys(("model", "data", "tuned", "deviations"), str),
    **dict.fromkeys(("inventory", "device", "finished", "paper_metric"), str | None),
    **dict.fromkeys(("seconds", "mb_sent"), float),
    "shortened": bool,
    "paper_value": float | None,
}
"""The columns that rows of 0.13 and earlier lack, except for the bytes."""


def is_described(row: Row) -> bool:
    """Return whether a row says which model and data its run had."""
    return "inventory" in row or "model" in row


def check_row(row: Row) -> None:
    """Check that a row has the columns that the tables read.

    Raises:
        ValueError: with the first column that is missing or has another type.
    """
    columns = COLUMNS | ({} if row.get("summary") else OF_A_RUN) | (DESCRIPTION if is_described(row) else {})
    metrics = {name: float for name in row if "/" in name and not row.get("summary")}
    for name, kind in (columns | metrics).items():
        if name not in row:
            raise ValueError(f"the row has no {name!r}. Take it unchanged from the rows.jsonl of slowmo-report.")
        if isinstance(row[name], dict):
            raise ValueError(f"{name} must be a single value, got {row[name]!r}.")
        check_value(name, row[name], kind)
    for version in row["version"].split(" or "):
        Version(version)


def main(arguments: Sequence[str] | None = None) -> None:
    """Append the rows, and name the runs that are unfinished or unreadable."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", nargs="+", type=Path, help="folders that contain runs, or files of rows")
    parser.add_argument("--machine", help="the hardware that trained them (default: as recorded, or else this machine)")
    add_out_argument(parser, "runs")
    given = parser.parse_args(arguments)
    try:
        runs, remarks = find(path for path in given.folders if not path.is_file())
        rows = [row_of(run.record) for run in runs if run.record.experiment]
        rows = [row | {"machine": row["machine"] or machine()} for row in rows]
        for file in filter(Path.is_file, given.folders):
            rows += read_rows(file, check_row)
        present = set(map(_identity, read_rows(given.out))) if given.out.is_file() else set()
    except (OSError, ValueError) as error:
        parser.error(str(error))
    if not rows:
        parser.error("There is no finished run of an experiment, and no row: give the output of slowmo-reproduce.")
    new = {_identity(row): row for row in rows if _identity(row) not in present}
    for row in new.values():
        append_row(given.out, row | {"machine": given.machine or row["machine"]}, row["seed"])
    print(*remarks, f"Appended {len(new)} of {len(rows)} rows to {given.out}.", sep="\n")
    if len(new) < len(rows):
        print("The others were there already.")


def _identity(row: Row) -> str:
    """Return a text that is equal for two rows of the same run."""
    return json.dumps(row | {"machine": None}, sort_keys=True)


if __name__ == "__main__":
    main()
