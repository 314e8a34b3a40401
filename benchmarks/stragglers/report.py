"""The benchmark's tables and its plot.

The computed time follows from who waits for whose messages, over three draws of 1,200 steps. The computed bytes are a
fit of a payload and a cost per worker, which matters only for small models.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from benchmarks.result_rows import Row
from benchmarks.step_time.report import as_markdown
from benchmarks.stragglers import extend
from benchmarks.stragglers.measure import BEFORE, draw_sleeps
from lightning_slowmo.colours import COLOURS
from recipes.report.plots import STYLE

SIZES = 4, 8, 16, 32, 64, 128, 256
"""The numbers of workers for which the figures are computed."""

COMPUTED_STEPS, COMPUTED_SEEDS = 1200, 3

SPARSE_SQUARM = "SQuARM(sync_every=5, compressor=SignTopK(0.01))"
SPARSE_CHOCO = "SQuARM(sync_every=1, compressor=SignTopK(0.01), trigger=Threshold())"
"""SQuARM-SGD and CHOCO-SGD with the signs of the top 1 %."""

LABELS = {SPARSE_SQUARM: "SQuARM, top 1 %", SPARSE_CHOCO: "CHOCO, top 1 %"}

GOSSIP_COLOURS = {
    "sgp": "#56B4E9",
    "osgp": "#0072B2",
    "Gossip(overlap=4)": "black",
    SPARSE_SQUARM: "#CC79A7",
    SPARSE_CHOCO: "#E69F00",
}

Curves = dict[str, dict[int, float]]
"""A figure by strategy and number of workers."""


def results_of(rows: Sequence[Row]) -> dict[str, Any]:
    """Return the measurements of result rows. Of several with one strategy and number of workers, the last counts."""
    results: dict[str, Any] = {}
    for row in rows:
        kind = results.setdefault(row["kind"], {"by_workers": {}})
        kind.update(version=row["version"], steps=row["steps"], seed=row["seed"])
        kind["by_workers"].setdefault(row["workers"], {})[row["strategy"]] = row["value"]
    return results


def measured(results: Mapping[str, Any], kind: str) -> Curves:
    """Return the measurements of "time" or of "bytes"."""
    curves: Curves = {}
    for workers, figures in results[kind]["by_workers"].items():
        for name, figure in figures.items():
            curves.setdefault(name, {})[int(workers)] = figure
    return curves


def computed(results: Mapping[str, Any]) -> tuple[Curves, Curves]:
    """Return the times and the bytes at :data:`SIZES`."""
    draws = {n: [draw_sleeps(COMPUTED_STEPS, n, seed) for seed in range(COMPUTED_SEEDS)] for n in SIZES}
    times = {
        name: {n: fmean(extend.time_under_stalls(name, sleeps) for sleeps in draws[n]) for n in SIZES}
        for name in measured(results, "time")
    }
    volumes = {
        name: dict(zip(SIZES, extend.bytes_per_step(name, curve, SIZES), strict=True))
        for name, curve in measured(results, "bytes").items()
    }
    return times, volumes


def markdown(results: Mapping[str, Any], times: Curves, volumes: Curves) -> str:
    """Return both tables. A measured time is followed by the time that is computed for the same stalls."""
    settings, lines = results["time"], []
    for name, curve in measured(results, "time").items():
        lines.append([f"`{name}`"])
        for n, ratio in curve.items():
            bound = extend.time_under_stalls(name, draw_sleeps(settings["steps"], n, settings["seed"]), BEFORE)
            lines[-1].append(f"{ratio:.2f} ({bound:.2f})")
        lines[-1] += [f"{times[name][n]:.2f}" for n in (32, 256)]
    header = ["time ÷ training alone", *(f"{n} workers" for n in settings["by_workers"])]
    text = as_markdown([[*header, "32, computed", "256, computed"], *lines])
    header = ["kB per step and host", *(f"{n} workers" for n in results["bytes"]["by_workers"]), "256, computed"]
    lines = [
        [f"`{name}`", *(f"{sent / 1e3:.1f}" for sent in (*curve.values(), volumes[name][256]))]
        for name, curve in measured(results, "bytes").items()
    ]
    return f"{text}\n{as_markdown([header, *lines])}"


@rc_context(STYLE)
def draw(results: Mapping[str, Any], times: Curves, volumes: Curves, path: Path) -> None:
    """Plot the time and the bytes over the number of workers."""
    figure = Figure(figsize=(10, 4.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    _draw_curves(left, measured(results, "time"), times)
    _draw_curves(right, measured(results, "bytes"), volumes)
    left.set(ylabel="time ÷ training alone", ylim=(1, None))
    left.set_title("2 % of the steps take six times as long", loc="left", fontsize="medium")
    right.set(ylabel="bytes per step and host", yscale="log")
    right.set_title("100,000 parameters, headers included", loc="left", fontsize="medium")
    lines = {line.get_label(): line for axes in (left, right) for line in axes.lines}
    handles = [Line2D([], [], color=line.get_color(), linewidth=3) for line in lines.values()]
    handles += [Line2D([], [], color="grey", marker="o", linestyle=""), Line2D([], [], color="grey", linestyle="--")]
    figure.legend(handles, [*lines, "measured", "computed"], loc="outside right center", frameon=False)
    figure.savefig(path, dpi=150)


def _draw_curves(axes: Axes, points: Curves, lines: Curves) -> None:
    for name, curve in lines.items():
        colour = (COLOURS | GOSSIP_COLOURS).get(name)
        (line,) = axes.plot(
            [*curve], [*curve.values()], "--", color=colour, label=LABELS.get(name, name), linewidth=1.2
        )
        axes.scatter([*points[name]], [*points[name].values()], color=line.get_color(), zorder=3)
    axes.set_xscale("log", base=2)
    axes.set_xticks(SIZES, map(str, SIZES))
    axes.set_xlabel("workers")
