"""Append a result row for each finished run of the recipes' experiments.

    python -m benchmarks.recipe_rows outputs/reproduce/cifar10_long --out recipes/results/accuracy/cifar10_long.jsonl

A row's ``settings`` are the overrides by which the run differs from its experiment. The tables keep such runs apart.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from pathlib import Path

from benchmarks.result_rows import Row, add_out_argument, append_row, machine
from recipes.report.runs import changed, find
from recipes.storage.record import SWEPT, Record

FAST_SIMULATION = "trainer._target_=benchmarks.fast_simulation.trainer"
"""The override that changes how an experiment is computed, and none of its settings."""


def row_of(record: Record) -> Row:
    """Return the settings and the final metrics of an experiment's run, with the code that trained it."""
    table, _, strategy = str(record.experiment).rpartition("/")
    swept = [word for word in record.overrides if word.partition("=")[0].endswith(SWEPT)]
    settings = {*changed(record.overrides), *swept} - {FAST_SIMULATION}
    columns = "workers", "steps", "metric", "value", "mb_sent", "payload_mb"
    return {
        "table": table,
        "strategy": strategy,
        "settings": " ".join(sorted(settings)),
        **{column: getattr(record, column) for column in columns},
        **record.metrics,
        "commit": record.versions.get("code"),
        "version": record.versions["lightning_slowmo"],
        "torch": record.versions["torch"],
        "command": shlex.join(["slowmo-train", *record.overrides]),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Append the rows, and name the runs that are unfinished or unreadable."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", nargs="+", type=Path, help="run folders, or folders that contain them")
    parser.add_argument("--machine", default=machine(), help="the hardware that trained them (default: %(default)s)")
    add_out_argument(parser, "runs")
    given = parser.parse_args(arguments)
    runs, remarks = find(given.folders)
    records = [run.record for run in runs if run.record.experiment]
    if not records:
        parser.error("These folders have no finished run of an experiment: give the output of slowmo-reproduce.")
    for record in records:
        append_row(given.out, row_of(record) | {"machine": given.machine}, record.seed)
    print(*remarks, f"Appended {len(records)} of {len(runs)} finished runs to {given.out}.", sep="\n")


if __name__ == "__main__":
    main()
