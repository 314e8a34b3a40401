"""Write tables and plots of finished runs.

    slowmo-report outputs/cifar10_small
    slowmo-report outputs/simulated --bandwidth 100mbit --latency 1ms --step-ms 20 --target 95
    slowmo-report multirun outputs/2025-01-31 --out report --title "Digits" --metric val/loss
    slowmo-report multirun --row ddp DDP --row "slowmo, sync_every=12" "SlowMo (ours)"

Reads every ``result.json`` and ``csv/metrics.csv`` below the folders, and groups runs that differ only in their seed.
Writes ``table.md``, ``table.csv``, ``table.tex``, plots as PNG and PDF, their points as ``curves.csv``, and
``index.html`` with all tables and plots.
A second table has the steps, bytes and time until the curves reach a target. Time is predicted for a link with the
cost model of ``slowmo-plan``; --bandwidth also adds the predicted step time and its plot. ``rows.jsonl`` has one line
for each run of a built-in experiment, which is how a result is sent to the project. A search is ranked, and
its default target is one that the better half of its rows reach.
"""

import argparse
from pathlib import Path
from typing import Any

from lightning_slowmo.costs.quantities import bandwidth, duration, latency
from recipes.configuration.folders import output_folder


class _AddRow(argparse.Action):
    """Collects the name and the optional label of each ``--row``."""

    def __call__(self, _: argparse.ArgumentParser, given: argparse.Namespace, words: Any, option: Any = None) -> None:
        if len(words) > 2:
            raise argparse.ArgumentError(self, f"takes a row and one label, but got {words}: quote those with spaces")
        if not all(word.strip() and word.splitlines() == [word] for word in words):
            raise argparse.ArgumentError(self, f"a row and its label must each be one line of text, but got {words}")
        given.row = [*given.row, words]


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="slowmo-report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("folders", nargs="+", type=Path, help="folders that are searched recursively for runs")
    add("--out", type=output_folder, help="output folder (default: report/ in the first folder)")
    add("--title", help="heading of the report (default: the runs' experiment)")
    add("--metric", help="metric of the training curves (default: val/NAME for test/NAME, else val/nll or val/loss)")
    add("--target", type=float, help="value that this metric must reach (default: the best that all runs reach)")
    add("--also", action="append", default=[], metavar="METRIC", help="a column for another final metric; repeatable")
    add(
        "--row",
        action=_AddRow,
        nargs="+",
        default=[],
        metavar=("ROW", "LABEL"),
        help="show only this row, under an optional label; repeatable, in the tables' order. The start of a name, up "
        "to a comma, stands for all rows that continue it",
    )
    add(
        "--baseline",
        metavar="ROW",
        help="name or label of the row with which the others are compared (default: the first)",
    )
    add("--paper", metavar="TABLE", help="show SlowMo's gains next to those of a paper's rows of the same names")
    add("--bandwidth", type=bandwidth, help="bandwidth of each worker's link (default: 100mbit)")
    add("--latency", type=latency, default=2e-4, help="latency of a message (default: 0.2ms)")
    add("--step-ms", type=duration, help="step time of a single worker (default: as measured in simulated runs)")
    add("--skip-missing", action="store_true", help="leave out the metrics that no run has logged, instead of failing")
    add("--config-dir", metavar="FOLDER", help="your own config files, if runs are to be compared with rows in them")
    return parser
