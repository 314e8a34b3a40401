"""Write tables and plots of finished runs.

    slowmo-report outputs/cifar10_small
    slowmo-report outputs/simulated --bandwidth 100mbit --latency 1ms --step-ms 20 --target 95
    slowmo-report multirun outputs/2025-01-31 --out report --title "Digits" --metric val/loss

Reads every ``result.json`` and ``csv/metrics.csv`` below the folders, and groups runs that differ only in their seed.
Writes ``table.md``, ``table.csv``, ``table.tex``, plots as PNG and PDF, and ``index.html``, which contains everything.
A second table has the steps, bytes and time until the curves reach a target. Time is predicted for a link with the
cost model of ``slowmo-plan``; --bandwidth also adds the predicted step time and its plot. ``rows.jsonl`` has one line
for each run of a built-in experiment, which is how a result is sent to the project. A search is ranked, and
its default target is one that the better half of its rows reach.
"""

import argparse
from pathlib import Path

from lightning_slowmo.costs.quantities import bandwidth, duration, latency
from recipes.configuration.folders import output_folder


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
    add("--baseline", metavar="ROW", help="name of the row with which the others are compared (default: the first)")
    add("--paper", metavar="TABLE", help="show SlowMo's gains next to those of a paper's rows of the same names")
    add("--bandwidth", type=bandwidth, help="bandwidth of each worker's link (default: 100mbit)")
    add("--latency", type=latency, default=2e-4, help="latency of a message (default: 0.2ms)")
    add("--step-ms", type=duration, help="step time of a single worker (default: as measured in simulated runs)")
    add("--skip-missing", action="store_true", help="leave out the metrics that no run has logged, instead of failing")
    add("--config-dir", metavar="FOLDER", help="your own config files, if runs are to be compared with rows in them")
    return parser
