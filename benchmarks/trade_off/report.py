"""The tables and the plot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.accuracy.problems.problem import Measure
from benchmarks.hosts.usage import Mark
from benchmarks.result_rows import Row
from benchmarks.trade_off.methods import METHODS
from benchmarks.trade_off.search import Needed, needed
from benchmarks.trade_off.training import Run
from recipes.report.intervals import half_interval
from recipes.report.plots import STYLE


@dataclass
class Result:
    """The measurements of one method on one task.

    Attributes:
        tuned: the best trial.
        trials: the variant, learning rate and held-out metric of each trial.
        metrics: each seed's final test metric, by the length of the run.
        usage: the usage per batch in each timed run, by the rate of the links.
    """

    tuned: Run
    trials: list[tuple[str, float, float]] = field(default_factory=list)
    metrics: dict[int, list[float]] = field(default_factory=dict)
    usage: dict[float, list[Mark]] = field(default_factory=dict)

    def seconds_per_batch(self, rate: float) -> float:
        """Return the median over the timed runs."""
        return median(mark.seconds for mark in self.usage[rate])


@dataclass
class Comparison:
    """The results of all methods on one task. The target is the metric of ``ddp`` after ``batches``."""

    task: str
    measure: Measure
    batches: int
    results: dict[str, Result]

    def needed(self) -> dict[str, Needed]:
        """Return the batches with which each method reaches the target."""
        scores = {
            name: {length: [*map(self.measure.merit, values)] for length, values in result.metrics.items()}
            for name, result in self.results.items()
        }
        return {name: needed(own, scores["ddp"][self.batches]) for name, own in scores.items() if own}

    def rows(self) -> Iterator[Row]:
        """Yield a result row for each trial, test run and timed run."""
        for name, result in self.results.items():
            run = {"task": self.task, "strategy": name, "variant": result.tuned.variant, "lr": result.tuned.lr}
            trial = run | {"kind": "trial", "batches": self.batches, "seed": result.tuned.seed}
            for variant, lr, value in result.trials:
                yield trial | {"variant": variant, "lr": lr, "value": value}
            for batches, values in result.metrics.items():
                for seed, value in enumerate(values, 1):
                    yield run | {"kind": "test", "batches": batches, "value": value, "seed": seed}
            for rate, marks in result.usage.items():
                for mark in marks:
                    yield run | {"kind": "timing", "rate": rate, **mark._asdict()}


def _link(rate: float) -> str:
    return f"{rate / 1e9:g} Gbit/s" if rate >= 1e9 else f"{rate / 1e6:g} Mbit/s"


def table(comparison: Comparison, rates: Sequence[float]) -> str:
    """Return a task's results as Markdown."""
    header = ["method", f"{comparison.measure.name} after {comparison.batches} batches", "batches to the target"]
    header += ["MB per batch"] if rates else []
    header += [f"{_link(rate)}: {unit}" for rate in rates for unit in ("ms per batch", "seconds")]
    lines, needs = [header, ["---"] + ["---:"] * (len(header) - 1)], comparison.needed()
    for name, result in comparison.results.items():
        cells = [name, "", ""]
        if need := needs.get(name):
            cells[1:] = _mean(result.metrics[comparison.batches], comparison.measure.digits), _batches(need)
        if rates:
            cells.append(f"{fmean(mark.sent for mark in result.usage[rates[0]]) / 1e6:.3f}")
        for seconds in map(result.seconds_per_batch, rates):
            cells += [f"{1e3 * seconds:.1f}", _seconds(need, seconds) if need else ""]
        lines.append(cells)
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def _mean(values: Sequence[float], digits: int) -> str:
    half = half_interval(values)
    return f"{fmean(values):.{digits}f}" + ("" if half is None else f" ± {half:.{digits}f}")


def _batches(need: Needed) -> str:
    interval = f"({need.batches / need.factor:,.0f} to {need.batches * need.factor:,.0f})" if need.factor > 1 else ""
    return f"{need.bound} {need.batches:,.0f} {interval}".strip()


def _seconds(need: Needed, per_batch: float) -> str:
    return f"{need.bound} {need.batches * per_batch:.1f}".strip()


def trials_table(comparison: Comparison) -> str:
    """Return every trial's learning rate and held-out metric as Markdown, with the chosen ones in bold."""
    lines = [f"| method | settings | learning rate: held-out {comparison.measure.name} |", "|---|---|---|"]
    for name, result in comparison.results.items():
        cells: dict[str, list[str]] = {}
        for variant, lr, value in sorted(result.trials):
            bold = "**" if (variant, lr) == (result.tuned.variant, result.tuned.lr) else ""
            cells.setdefault(variant, []).append(f"{bold}{lr:.2g}: {value:.{comparison.measure.digits}f}{bold}")
        lines += [f"| {name} | {variant} | {', '.join(trials)} |" for variant, trials in cells.items()]
    return "\n".join(lines) + "\n"


def markdown(comparisons: Sequence[Comparison], rates: Sequence[float]) -> str:
    """Return the results and the trials of all tasks."""
    return "\n".join(f"## {each.task}\n\n{table(each, rates)}\n{trials_table(each)}" for each in comparisons)


@rc_context(STYLE)
def draw(comparisons: Sequence[Comparison], rates: Sequence[float], path: Path) -> None:
    """Plot the seconds to the target, in one panel per link and task."""
    figure = Figure(figsize=(1.5 + 3.7 * len(rates), 0.4 + 2.4 * len(comparisons)), layout="constrained")
    panels = figure.subplots(len(comparisons), len(rates), squeeze=False, sharey=True)
    for row, comparison in zip(panels, comparisons, strict=True):
        for axes, rate in zip(row, rates, strict=True):
            _draw_bars(axes, comparison, rate)
    panels[0, 0].invert_yaxis()
    for axes in panels[-1]:
        axes.set_xlabel("seconds to reach DDP's test result")
    figure.savefig(path, dpi=150)


def _draw_bars(axes: Axes, comparison: Comparison, rate: float) -> None:
    for name, need in comparison.needed().items():
        per_batch = comparison.results[name].seconds_per_batch(rate)
        seconds = need.batches * per_batch
        interval = [[seconds - seconds / need.factor], [seconds * need.factor - seconds]]
        bars = axes.barh(name, seconds, xerr=interval, color=METHODS[name].colour, error_kw={"linewidth": 0.8})
        axes.bar_label(bars, [_seconds(need, per_batch)], padding=3)
    axes.set_title(f"{comparison.task}, {_link(rate)}", loc="left")
    axes.margins(x=0.18)
    axes.grid(False)
