"""Plot the test metric of ddp, slowmo and lean over the learning rate, or over the number of workers.

    python -m benchmarks.accuracy.sensitivity rate --task images_adamw --no-search --data data/cifar10-jpeg
    python -m benchmarks.accuracy.sensitivity workers --task images_adamw images_sgd --data data/cifar10-jpeg

The other options are those of :mod:`benchmarks.accuracy.side_by_side`, whose finished runs are reused. With each
number of workers, all strategies take the best rate of ``ddp``. Writes ``over_AXIS.png`` and ``over_AXIS.md`` to
``--out``.
"""

import argparse
from collections.abc import Mapping, Sequence
from math import isfinite
from pathlib import Path
from statistics import fmean

import torch
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from tqdm import tqdm

from benchmarks.accuracy import side_by_side
from benchmarks.accuracy.runs import Runs
from benchmarks.accuracy.table import Line, stamped_markdown
from lightning_slowmo.colours import COLOURS
from recipes.report.plots import STYLE

STRATEGIES = "ddp", "slowmo", "lean"
POINTS = {"rate": "0.05,0.1,0.3,1,2", "workers": "2,8,32,64"}
LABELS = {"rate": "learning rate ÷ DDP's best", "workers": "workers, with the same batch each"}

Curve = dict[float, list[Line]]
"""The strategies' runs at each point of the axis."""


def measure(runs: Runs, axis: str, points: Sequence[float], seeds: Sequence[int]) -> Curve:
    """Train every strategy with every seed at every point."""
    curve = {}
    for point in tqdm(points, desc=runs.task):
        here = runs.with_workers(int(point)) if axis == "workers" else runs
        rate = here.rate("ddp") * (point if axis == "rate" else 1)
        records = {name: {seed: here.run(name, rate, seed) for seed in seeds} for name in STRATEGIES}
        curve[point] = [Line(name, by_seed, runs.problem.measure) for name, by_seed in records.items()]
    return curve


def draw_strategy(axes: Axes, points: Sequence[float], lines: Sequence[Line]) -> None:
    """Plot one strategy's runs at each point."""
    name, colour = lines[0].name, COLOURS[lines[0].name]
    axes.plot(points, [fmean(line.values.values()) for line in lines], color=colour, label=name)
    for point, line in zip(points, lines, strict=True):
        values = [*line.values.values()]
        axes.plot([point] * len(values), values, "o", color=colour, markersize=3)
        if not all(map(isfinite, values)):
            height = 0.97 if line.measure.lower else 0.03  # as a fraction of the panel
            axes.plot(point, height, "x", color=colour, transform=axes.get_xaxis_transform(), markersize=8)


@rc_context(STYLE)
def draw(curves: Mapping[str, Curve], axis: str, path: Path) -> None:
    """Plot one panel per task, with a dot per seed and a line through their means. A cross marks divergence."""
    figure = Figure(figsize=(4.5 * len(curves), 3.5), layout="constrained")
    panels = figure.subplots(1, len(curves), squeeze=False)[0]
    for axes, (task, curve) in zip(panels, curves.items(), strict=True):
        for lines in zip(*curve.values(), strict=True):
            draw_strategy(axes, [*curve], lines)
        metric = lines[0].measure
        label = metric.name.replace("/", " ").replace("_", " ") + (", lower is better" if metric.lower else ", %")
        axes.set(xscale="log", xlabel=LABELS[axis], ylabel=label)
        axes.set_xticks([*curve], [f"{point:g}" for point in curve])
        axes.minorticks_off()
        axes.set_title(task, loc="left")
    panels[0].legend(frameon=False)
    figure.savefig(path, dpi=150)


def main(arguments: Sequence[str] | None = None) -> None:
    """Train the missing runs, and write the plot and its table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.epilog = side_by_side.argument_parser().format_usage().replace("usage:", "as in:")
    parser.add_argument("axis", choices=POINTS)
    parser.add_argument("--at", help="comma-separated factors on the rate, or numbers of workers")
    given, others = parser.parse_known_args(arguments)
    options = side_by_side.parse(others)
    points = [float(point) for point in (given.at or POINTS[given.axis]).split(",")]
    seeds = [int(seed) for seed in options.seeds.split(",")]
    torch.set_num_threads(1)
    tasks = side_by_side.chosen(tuple(others))
    curves = {task: measure(runs, given.axis, points, seeds) for task, runs in tasks.items()}
    draw(curves, given.axis, options.out / f"over_{given.axis}.png")
    unit = "of the best rate" if given.axis == "rate" else "workers"
    text = stamped_markdown(
        {f"{task} ({at:g} {unit})": lines for task, curve in curves.items() for at, lines in curve.items()}
    )
    (options.out / f"over_{given.axis}.md").write_text(text)
    print(text, end="")


if __name__ == "__main__":
    main()
