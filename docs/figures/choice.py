"""The choice of a strategy: its limits, its measurements, and their picture."""

import contextlib
import io
import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.result_rows import Row
from benchmarks.step_time import report
from benchmarks.step_time.estimates import parameter_count
from benchmarks.step_time.timing import ALONE
from lightning_slowmo import plan
from lightning_slowmo.colours import COLOURS
from lightning_slowmo.costs.model import SIXTEEN_BITS
from lightning_slowmo.costs.recommendation import SAFEST_FIRST
from recipes.report.plots import STYLE

RESNET_50 = 25.6e6, 0.17, 4
"""The parameters, the seconds per step and the workers for which the limits are estimated."""

RANGE_COLOURS = COLOURS | {SIXTEEN_BITS: "#997700", "quantized_2bit": "#AA4499"}

LINES = {"ddp": "o-", "quantized": "o-", "lean_at_first": "o--", "lean": "o-"}
"""The benchmark's rows, with the style of their lines."""


class Link(NamedTuple):
    """The medians over the rounds on one link.

    Attributes:
        name: the bandwidth with its unit.
        alone: the seconds per step of training alone.
        steps: how many of those a float32 all-reduce takes.
        ratios: each row's step time over that of training alone.
    """

    name: str
    alone: float
    steps: float
    ratios: dict[str, float]


def planned(parameters: float, seconds: float, workers: int, bandwidth: float) -> dict[str, Any]:
    """Return what ``slowmo-plan --json`` prints for a model, its step time and a link."""
    arguments = f"--params {parameters} --step-ms {seconds}s --workers {workers} --bandwidth {bandwidth}bit --json"
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        plan.main(arguments.split())
    return json.loads(printed.getvalue())


@cache
def limits() -> dict[str, float]:
    """Return the longest float32 all-reduce, in steps, for which ``slowmo-plan`` advises each setting but the last."""
    found = {}
    for name in SAFEST_FIRST[:-1]:
        slow, fast = 1e7, 1e12
        while fast > 1.01 * slow:
            middle = (slow * fast) ** 0.5
            if SAFEST_FIRST.index(planned(*RESNET_50, middle)["recommended"]) > SAFEST_FIRST.index(name):
                slow = middle
            else:
                fast = middle
        steps = planned(*RESNET_50, fast)["all_reduce_steps"]
        found[name] = round(steps, 1 if steps < 2 else 0)
    return found


def links(rows: Sequence[Row]) -> list[Link]:
    """Return the measured links, fastest first."""
    (by_link,) = report.grouped(report.timings_of(rows)).values()
    found = []
    for name, rounds in by_link.items():
        run, alone = rounds[ALONE][0].run, report.median_seconds(rounds[ALONE])
        assert run.rate
        steps = planned(parameter_count(run.model), alone, run.hosts, run.rate)["all_reduce_steps"]
        ratios = {row: report.median_seconds(rounds[row]) / alone for row in LINES}
        found.append(Link(name, alone, steps, ratios))
    return found


@rc_context(STYLE)
def draw(rows: Sequence[Row], path: Path, limits: Mapping[str, float]) -> None:
    """Plot the step times over the all-reduce's length, with each strategy's range."""
    measured = links(rows)
    figure = Figure(figsize=(9, 4.2), layout="constrained")
    axes = figure.subplots()
    for row, style in LINES.items():
        ratios, colour = [link.ratios[row] for link in measured], COLOURS[row.removesuffix("_at_first")]
        axes.plot([link.steps for link in measured], ratios, style, color=colour, label=report.LABELS.get(row, row))
    start, last = measured[0].steps / 2, 2.5 * measured[-1].steps
    axes.set(xscale="log", yscale="log", xlim=(start, last))
    for name in SAFEST_FIRST:
        end, colour = limits.get(name, last), RANGE_COLOURS[name]
        axes.axvspan(start, end, color=colour, alpha=0.1, linewidth=0)
        above = {"xy": ((start * end) ** 0.5, 1), "xycoords": ("data", "axes fraction"), "textcoords": "offset points"}
        label = {SIXTEEN_BITS: "16-bit\nhook", "quantized_2bit": "quantized\n_2bit"}.get(name, name)
        axes.annotate(label, xytext=(0, 6), ha="center", color=colour, weight="bold", **above)
        start = end
    for axis, ticks in ((axes.xaxis, (0.1, 0.25, 0.5, 1, 2, 4, 10)), (axes.yaxis, (1, 1.5, 2, 3, 5, 10))):
        axis.set_ticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.minorticks_off()
    axes.set(xlabel="steps that a float32 all-reduce takes", ylabel="step time ÷ training alone")
    axes.legend(loc="upper left", frameon=False)
    figure.savefig(path, dpi=150)
