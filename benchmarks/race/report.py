"""The race's tables and its plot."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.race.training import METHODS, Point, Run
from benchmarks.step_time.report import as_markdown, link_name
from benchmarks.trade_off.methods import ALONE, DEFAULT
from recipes.report.intervals import difference, half_interval
from recipes.report.plots import STYLE


class Result(NamedTuple):
    """A method's runs, one per seed, and the held-out accuracy of each of its trials by variant and learning rate."""

    runs: Mapping[Run, list[Point]]
    trials: Mapping[tuple[str, float], float]

    @property
    def first(self) -> Run:
        """The first seed's settings."""
        return next(iter(self.runs))

    @property
    def accuracies(self) -> dict[int, float]:
        """The final accuracy by seed."""
        return {run.seed: points[-1].accuracy for run, points in self.runs.items()}

    def on(self, rate: float) -> list[Point]:
        """Return the validations of the run on a link."""
        return next(points for run, points in self.runs.items() if run.rate == rate)


def table(results: Mapping[str, Result], rates: Sequence[float]) -> str:
    """Return the end of each method's runs as Markdown: the time on each link, and means over the seeds."""
    times = [cell for rate in rates for cell in (f"minutes at {link_name(rate)}", "÷ no communication")]
    ends = "test accuracy, %", "vs. ddp", "training loss", "MB sent per host", "seeds"
    lines = [["method", "learning rate", *times, *ends]]
    for name, result in results.items():
        cells = [name, f"{result.first.lr:.2g}"]
        for rate in rates:
            seconds = result.on(rate)[-1].seconds
            cells += [f"{seconds / 60:.1f}", f"{seconds / results[ALONE].on(rate)[-1].seconds:.2f}"]
        last, accuracies = [points[-1] for points in result.runs.values()], [*result.accuracies.values()]
        versus = difference(result.accuracies, results["ddp"].accuracies) if "ddp" in results.keys() - {name} else None
        cells.append(f"{fmean(accuracies):.2f}{_interval(half_interval(accuracies))}")
        cells.append(f"{versus.mean:+.2f}{_interval(versus.half)}" if versus else "")
        cells += [f"{fmean(end.loss for end in last):.3f}", f"{fmean(end.mb_sent for end in last):,.0f}"]
        lines.append([*cells, str(len(last))])
    return as_markdown(lines)


def _interval(half: float | None) -> str:
    return "" if half is None else f" ± {half:.2f}"


def trials_table(results: Mapping[str, Result]) -> str:
    """Return every trial as Markdown, with the chosen ones in bold."""
    lines = ["| method | learning rate: held-out accuracy, % |", "|---|---|"]
    for name, result in results.items():
        run, cells = result.first, []
        for (variant, lr), accuracy in sorted(result.trials.items()):
            cell = f"{lr:.2g}{'' if variant == DEFAULT else f' ({variant})'}: {accuracy:.1f}"
            cells.append(f"**{cell}**" if (variant, lr) == (run.variant, run.lr) else cell)
        if cells:
            lines.append(f"| {name} | {'; '.join(cells)} |")
    return "\n".join(lines) + "\n"


@rc_context(STYLE)
def draw(results: Mapping[str, Result], rates: Sequence[float], path: Path) -> None:
    """Plot the accuracy over the minutes on each link, and mark the end of training without communication."""
    figure = Figure(figsize=(10, 3.9 * len(rates)), layout="constrained")
    for (axes,), rate in zip(figure.subplots(len(rates), squeeze=False), rates, strict=True):
        for name, result in sorted(results.items(), key=lambda item: item[1].on(rate)[-1].seconds):
            minutes, accuracies = [p.seconds / 60 for p in result.on(rate)], [p.accuracy for p in result.on(rate)]
            label, colour = f"{name}: {minutes[-1]:.1f} min", METHODS[name].colour
            if name == ALONE:
                axes.axvline(minutes[-1], color=colour, linestyle=":", linewidth=1, label=label)
            else:
                label += f", {accuracies[-1]:.1f} %"
                axes.plot(minutes, accuracies, "o-", markevery=[-1], color=colour, label=label)
        axes.set_title(f"{results[ALONE].first.epochs} epochs on two hosts at {link_name(rate)}", loc="left")
        axes.set(xlabel="minutes since the launch", ylabel="test accuracy, %", xlim=(0, None))
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    figure.savefig(path, dpi=150)
