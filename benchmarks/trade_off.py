"""Plot accuracy against step time for DDP, PowerSGD, SlowMo and Lean, with one panel per link speed.

    python -m benchmarks.trade_off 10mbit.json 100mbit.json 1gbit.json --data cifar10.tar.xz --out trade_off.png

The step times are read from the results of :mod:`benchmarks.slow_links`, which must include the rows in :data:`ROWS`.
The accuracies are estimates: they are those of the smaller network of the task ``images_sgd``, trained with the same
schedule by :mod:`benchmarks.side_by_side`, whose finished runs are reused.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter, ScalarFormatter

from benchmarks.rows import TEN, Row
from benchmarks.runs import Runs
from lightning_slowmo import Lean
from recipes.report.intervals import half_interval

TASK = "images_sgd"

ROWS = {
    "ddp": ("ddp", "black", "s"),
    "ddp_powersgd_rank_2": ("ddp, PowerSGD", "tab:gray", "D"),
    "slowmo": ("slowmo", "tab:blue", "^"),
    "lean_at_first": ("lean", "tab:orange", "o"),
    "lean_auto": ("lean_auto", "tab:red", "v"),
}
"""For each row of ``slow_links``: its label, which is also its row in ``side_by_side``, its colour and its marker."""


class Point(NamedTuple):
    """A strategy on one link: the row of ``slow_links``, a note, the step time in ms, and the accuracy by seed."""

    row: str
    note: str
    ms: float
    accuracies: list[float]


def points(link: dict[str, Any], runs: Runs, seeds: list[int]) -> list[Point]:
    """Return the points of one link, training the accuracy runs that are missing."""
    found = []
    for row, (name, _, _) in ROWS.items():
        note = ""
        if row == "lean_auto":  # simulated workers have no link, so fix the schedule that was chosen on this one
            period, overlap = (int(link["metrics"][row][f"sync/{key}"]) for key in ("period", "overlap"))
            name, fixed = f"lean, {period} and {overlap}", Lean(period, overlap=overlap)
            note = f"period {period}, overlap {overlap}"
            added = Row(lambda _, fixed=fixed: fixed, runs.table.rows["ddp"].inner)
            runs = replace(runs, table=replace(runs.table, rows={**runs.table.rows, name: added}))
        accuracies = [runs.run(name, runs.rate(name), seed).value for seed in seeds]
        found.append(Point(row, note, step_ms(link, row), accuracies))
    return found


def step_ms(link: dict[str, Any], row: str) -> float:
    """Return the median step time of a row of ``slow_links``."""
    return 1e3 * median(seconds for seconds, *_ in link["timings"][row])


def draw(links: list[dict[str, Any]], panels: list[list[Point]], path: Path) -> None:
    """Draw one panel per link."""
    figure = Figure(figsize=(3 * len(links), 3.5), layout="constrained")
    axes = figure.subplots(1, len(links), sharex=True, sharey=True, squeeze=False)[0]
    baselines = [step_ms(link, "compute") for link in links]  # their range shows the noise between runs
    for axis, link, panel in zip(axes, links, panels, strict=True):
        axis.axvspan(min(baselines), max(baselines), color="gray", alpha=0.2, label="compute only")
        for row, note, ms, accuracies in panel:
            (label, colour, marker), accuracy = ROWS[row], fmean(accuracies)
            axis.errorbar(ms, accuracy, half_interval(accuracies), color=colour, marker=marker, lw=1, label=label)
            axis.text(0.97, 0.03, note, transform=axis.transAxes, ha="right", color=colour, fontsize=8)
        axis.set(xscale="log", title=f"{link['rate'] / 1e6:,g} Mbit/s", xlabel="ms per step (measured)")
        axis.xaxis.set(major_formatter=ScalarFormatter(), minor_formatter=NullFormatter())
        axis.grid(alpha=0.2)
    axes[0].set_ylabel("accuracy, % (estimated)")
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=6, frameon=False)
    figure.savefig(path, dpi=130)


def main(arguments: list[str] | None = None) -> None:
    """Read the step times, train what is missing, and write the picture."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("links", nargs="+", type=Path, help="the .json files of slow_links, one per link speed")
    parser.add_argument("--data", required=True, help="CIFAR-10 as torchvision's files, a folder or a tar")
    parser.add_argument("--seeds", default="1,2,3,4,5", help="comma-separated seeds of the accuracy runs")
    parser.add_argument("--runs", type=Path, default=Path("outputs/side_by_side"), help="folder of the accuracy runs")
    parser.add_argument("--out", type=Path, default=Path("trade_off.png"), help="path of the picture")
    given = parser.parse_args(arguments)
    links = [json.loads(path.read_text()) for path in given.links]
    for path, link in zip(given.links, links, strict=True):
        if missing := [row for row in ROWS if row not in link["timings"]]:
            parser.error(f"{path} lacks {', '.join(missing)}. Run slow_links with --strategies {' '.join(ROWS)}.")
    runs, seeds = Runs(TASK, TEN[TASK], given.data, given.runs, tuning=()), [*map(int, given.seeds.split(","))]
    draw(links, [points(link, runs, seeds) for link in links], given.out)


if __name__ == "__main__":
    main()
