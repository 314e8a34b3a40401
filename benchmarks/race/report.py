"""The race's tables and its plot."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.race.training import METHODS, Point, Run
from benchmarks.trade_off.methods import ALONE, DEFAULT
from recipes.report.plots import STYLE


class Result(NamedTuple):
    """A method's timed run, and the held-out accuracy of each of its trials by variant and learning rate."""

    run: Run
    points: list[Point]
    trials: Mapping[tuple[str, float], float]


def table(results: Mapping[str, Result]) -> str:
    """Return the end of each method's run as Markdown."""
    lines = [
        "| method | minutes | ÷ no communication | test accuracy, % | training loss | MB sent per host |",
        "|---|---:|---:|---:|---:|---:|",
    ]
    alone = results[ALONE].points[-1].seconds
    for name, result in results.items():
        end = result.points[-1]
        time = f"{end.seconds / 60:.1f} | {end.seconds / alone:.2f}"
        lines.append(f"| {name} | {time} | {end.accuracy:.1f} | {end.loss:.3f} | {end.mb_sent:,.0f} |")
    return "\n".join(lines) + "\n"


def trials_table(results: Mapping[str, Result]) -> str:
    """Return every trial as Markdown, with the chosen ones in bold."""
    lines = ["| method | learning rate: held-out accuracy, % |", "|---|---|"]
    for name, (run, _, trials) in results.items():
        cells = []
        for (variant, lr), accuracy in sorted(trials.items()):
            cell = f"{lr:.2g}{'' if variant == DEFAULT else f' ({variant})'}: {accuracy:.1f}"
            cells.append(f"**{cell}**" if (variant, lr) == (run.variant, run.lr) else cell)
        if cells:
            lines.append(f"| {name} | {'; '.join(cells)} |")
    return "\n".join(lines) + "\n"


@rc_context(STYLE)
def draw(results: Mapping[str, Result], path: Path) -> None:
    """Plot the accuracy over the minutes, and mark the end of training without communication."""
    figure = Figure(figsize=(8.4, 3.9), layout="constrained")
    axes = figure.subplots()
    for name, result in sorted(results.items(), key=lambda item: item[1].points[-1].seconds):
        minutes, accuracies = [p.seconds / 60 for p in result.points], [p.accuracy for p in result.points]
        label, colour = f"{name}: {minutes[-1]:.1f} min", METHODS[name].colour
        if name == ALONE:
            axes.axvline(minutes[-1], color=colour, linestyle=":", linewidth=1, label=label)
        else:
            axes.plot(minutes, accuracies, "o-", markevery=[-1], color=colour, label=f"{label}, {accuracies[-1]:.1f} %")
    run = results[ALONE].run
    axes.set_title(f"{run.epochs} epochs on two hosts at {run.rate / 1e6:,g} Mbit/s", loc="left")
    axes.set(xlabel="minutes since the launch", ylabel="test accuracy, %", xlim=(0, None))
    axes.legend(loc="lower right")
    figure.savefig(path, dpi=150)
