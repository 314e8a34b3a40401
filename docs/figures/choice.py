"""The choice between ``ddp``, ``quantized`` and ``lean``: its limits, its measurements, and their picture."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.step_time import report
from benchmarks.step_time.estimates import parameter_count
from benchmarks.step_time.timing import ALONE
from docs.figures import result_files
from lightning_slowmo import plan
from lightning_slowmo.colours import COLOURS
from recipes.report.plots import STYLE

PICTURE = result_files.ROOT / "docs" / "images" / "choice.png"

LIMITS = {"ddp": 0.25, "quantized": 5.0, "lean": float("inf")}
"""The longest float32 all-reduce, in steps, for which each strategy is advised."""

LINES = {"ddp": "o-", "quantized": "o-", "lean_at_first": "o--", "lean": "o-"}
"""The benchmark's rows, with the style of their lines."""


class Link(NamedTuple):
    """The medians over the rounds on one link.

    Attributes:
        name: the bandwidth with its unit.
        rounds: the number of runs of each row.
        alone: the seconds per step of training alone.
        steps: how many of those a float32 all-reduce takes.
        ratios: each row's step time over that of training alone.
    """

    name: str
    rounds: int
    alone: float
    steps: float
    ratios: dict[str, float]


def planned(parameters: float, seconds: float, workers: int, bandwidth: float) -> dict[str, Any]:
    """Return what ``slowmo-plan --json`` prints for a model, its step time and a link."""
    arguments = f"--params {parameters} --step-ms {seconds}s --workers {workers} --bandwidth {bandwidth}bit --json"
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        plan.main(arguments.split())
    return json.loads(printed.getvalue())


def links() -> list[Link]:
    """Return the measured links, fastest first."""
    (by_link,) = report.grouped(report.load(result_files.RESULTS / "choice" / "measurements.json")).values()
    found = []
    for name, rounds in by_link.items():
        run, alone = rounds[ALONE][0].run, report.median_seconds(rounds[ALONE])
        assert run.rate
        steps = planned(parameter_count(run.model), alone, run.hosts, run.rate)["all_reduce_steps"]
        ratios = {row: round(report.median_seconds(rounds[row]) / alone, 2) for row in LINES}
        found.append(Link(name, len(rounds[ALONE]), round(alone, 3), round(steps, 2), ratios))
    return found


def contents(costs: Mapping[str, str]) -> str:
    """Return everything that the picture shows, as the text that its file carries."""
    return json.dumps([LIMITS, links(), costs])


def is_current(costs: Mapping[str, str], path: Path = PICTURE) -> bool:
    """Return whether a picture shows today's figures. Its pixels differ between versions of matplotlib."""
    return path.exists() and contents(costs).encode() in path.read_bytes()


@rc_context(STYLE)
def draw(costs: Mapping[str, str], path: Path = PICTURE) -> None:
    """Plot the step times over the all-reduce's length, with each strategy's range and its cost in accuracy."""
    measured = links()
    figure = Figure(figsize=(9, 4.8), layout="constrained")
    axes = figure.subplots()
    for row, style in LINES.items():
        ratios, colour = [link.ratios[row] for link in measured], COLOURS[row.removesuffix("_at_first")]
        axes.plot([link.steps for link in measured], ratios, style, color=colour, label=report.LABELS.get(row, row))
    start, last = measured[0].steps / 2, 2.5 * measured[-1].steps
    axes.set(xscale="log", yscale="log", xlim=(start, last))
    for name, limit in LIMITS.items():
        end = min(limit, last)
        axes.axvspan(start, end, color=COLOURS[name], alpha=0.1, linewidth=0)
        above = {"xy": ((start * end) ** 0.5, 1), "xycoords": ("data", "axes fraction"), "textcoords": "offset points"}
        axes.annotate(f'take "{name}"', xytext=(0, 38), ha="center", color=COLOURS[name], weight="bold", **above)
        axes.annotate(costs[name], xytext=(0, 32), ha="center", va="top", fontsize="small", **above)
        start = end
    for axis, ticks in ((axes.xaxis, (0.1, 0.25, 0.5, 1, 2, 5, 10)), (axes.yaxis, (1, 1.5, 2, 3, 5, 10))):
        axis.set_ticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.minorticks_off()
    axes.set(xlabel="steps that a float32 all-reduce takes", ylabel="step time ÷ training alone")
    axes.legend(loc="upper left", frameon=False)
    figure.savefig(path, dpi=150, metadata={"Description": contents(costs)})
