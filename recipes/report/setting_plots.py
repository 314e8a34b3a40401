"""Plots the final metric of the rows over one swept setting.

A diverged row, or one far worse than the others, is marked at the edge.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import isfinite, log, nan
from statistics import quantiles
from typing import Any

from matplotlib.axes import Axes
from matplotlib.ticker import LogLocator, NullLocator

from lightning_slowmo.colours import COLOURS
from lightning_slowmo.commands.plot_labels import literal
from recipes.report.runs import Group, Problem, with_unit
from recipes.report.search import is_search, merit, ranked
from recipes.report.swept import Sweep, resolved_best

MOST_TICKS = 12
"""Number of values up to which each has a tick. Of more categories, only this many of the best are drawn."""

AXIS_CHARACTERS = 48
"""Number of characters that fit side by side along the horizontal axis."""

LOG_RATIO = 4
"""Ratio of the largest to the smallest value from which an axis may be logarithmic."""

BEST = "best value"
"""The legend's name for the star."""

BASELINE_DASHES = (0, (1, 1.5)), (0, (5, 2)), (0, (5, 1.5, 1, 1.5))
"""The patterns of the baselines' lines."""


@dataclass(frozen=True)
class Look:
    """The style of a line."""

    colour: str
    dashes: str | tuple
    marker: str


def smallest_gap(values: Sequence[float], is_log: bool) -> float:
    """Return the smallest distance between two or more sorted values, in doublings on a logarithmic axis."""
    return min(b - a for a, b in pairwise([log(value, 2) for value in values] if is_log else values))


def has_own_ticks(values: Sequence[float], is_log: bool) -> bool:
    """Return whether sorted values are few enough, and far enough apart, for a legible tick at each."""
    return len(values) == 1 or (len(values) <= MOST_TICKS and _room(values, is_log) >= 1.5)


def mark_numbers(axes: Axes, values: Sequence[float], is_log: bool) -> None:
    """Scale the horizontal axis for sorted values, and give each its tick if there is room."""
    if is_log:
        axes.set_xscale("log")
        axes.xaxis.set_minor_locator(NullLocator())
    if has_own_ticks(values, is_log):
        labels = [f"{value:g}" if len(f"{value:g}") <= 6 else f"{value:.3g}" for value in values]
        labels = labels if len(set(labels)) == len(labels) else [f"{value:g}" for value in values]
        is_crowded = len(values) > 1 and _room(values, is_log) < max(map(len, labels))
        axes.set_xticks(values, labels, rotation=90 if is_crowded else 0)
    elif is_log:
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if values[-1] < 300 * values[0] else (1,)))
        axes.xaxis.set_major_formatter("{x:g}")


def setting_plot(
    problem: Problem, sweep: Sweep, series: Mapping[str, Sequence[Group]], looks: Mapping[str, Look]
) -> Callable[[Axes], None]:
    """Return the plot of the rows' final metric over a setting, with intervals, baselines and a resolved best row.

    Args:
        problem: the rows.
        sweep: the setting.
        series: the rows under each name in the legend. They are joined if they are the sweep's lines.
        looks: the style of each series.
    """

    def plot(axes: Axes) -> None:
        xs = _place(axes, sweep.axis, sweep.values)
        xs = _side_by_side(xs, [*series.values()], axes.get_xscale() == "log")
        lowest = _lowest_merit_on_scale([merit(group) for group in xs], is_search(problem))
        for name, groups in series.items():
            if placed := [group for group in groups if group in xs]:
                look = looks[name]
                means = [group.mean if merit(group) >= lowest else nan for group in placed]
                halves = [group.half or nan for group in placed]  # NaN draws no bar
                axes.errorbar(
                    [xs[group] for group in placed],
                    means,
                    halves if any(group.half for group in placed) else None,  # or the legend would still show one
                    color=look.colour,
                    linestyle=look.dashes if sweep.lines and len(placed) > 1 else "none",
                    marker=look.marker,
                    markersize=5 if len(xs) <= 100 else 3,
                    alpha=1.0 if sweep.lines else 0.7,
                    capsize=4,
                    label=literal(name),
                )
        _draw_baselines(axes, problem, sweep.baselines)
        if best := resolved_best(xs):
            ink = axes.xaxis.label.get_color()
            axes.plot(xs[best], best.mean, "*", color=ink, fillstyle="none", markersize=17, zorder=3, label=BEST)
        if beyond := {group: x for group, x in xs.items() if merit(group) < lowest}:
            colour, *others = {looks[name].colour for name, groups in series.items() if beyond.keys() & set(groups)}
            _mark_at_edge(axes, [*beyond.values()], "grey" if others else colour, problem.record.mode == "max")
        axes.set_ylabel(literal(with_unit(problem.record.metric, problem)))

    return plot


def _draw_baselines(axes: Axes, problem: Problem, baselines: Sequence[Group]) -> None:
    """Draw each baseline as a horizontal line, and the interval of the first as a band."""
    for group, dashes in zip(baselines, BASELINE_DASHES, strict=False):
        name = literal(problem._label(group))
        axes.axhline(group.mean, color=COLOURS["ddp"], linestyle=dashes, linewidth=1.6, label=name)
        if group is baselines[0] and (half := group.half):
            axes.axhspan(group.mean - half, group.mean + half, color=COLOURS["ddp"], alpha=0.12, linewidth=0)


def _side_by_side(xs: Mapping[Group, float], series: Sequence[Sequence[Group]], is_log: bool) -> dict[Group, float]:
    """Offset the series, so that their error bars do not overlap, by at most 0.15 of the gap between two ticks."""
    ticks = sorted(set(xs.values()))
    if len(ticks) < 2 or not has_own_ticks(ticks, is_log) or not any(group.half for group in xs):
        return {**xs}
    offset = smallest_gap(ticks, is_log) * min(0.04, 0.3 / max(1, len(series) - 1))
    shifts = {group: offset * (i - (len(series) - 1) / 2) for i, groups in enumerate(series) for group in groups}
    return {group: x * 2 ** shifts[group] if is_log else x + shifts[group] for group, x in xs.items()}


def _room(values: Sequence[float], is_log: bool) -> float:
    """Return the number of characters that fit between the closest two of some sorted values."""
    return AXIS_CHARACTERS * smallest_gap(values, is_log) / smallest_gap([values[0], values[-1]], is_log)


def _place(axes: Axes, name: str, values: Mapping[Group, Any]) -> dict[Group, float]:
    """Set up the horizontal axis, and return the position of each group that is drawn."""
    numbers = {group: value for group, value in values.items() if isinstance(value, float)}
    ticks = sorted(set(numbers.values()))
    has_texts = any(isinstance(value, str) for value in values.values())
    if len(ticks) > (MOST_TICKS if has_texts else 1):
        low, middle, high = ticks[0], ticks[(len(ticks) - 1) // 2], ticks[-1]
        is_log = len(ticks) > 2 and low > 0 and high >= LOG_RATIO * low and middle - low < (high - low) / 3
        mark_numbers(axes, ticks, is_log)
        axes.set_xlabel(literal(f"{name} (log scale)" if is_log else name))
        return numbers
    texts = {group: f"{value:g}" if group in numbers else value or "not set" for group, value in values.items()}
    by_merit = list(dict.fromkeys(texts[group] for group in ranked(texts)))
    shown = by_merit[:MOST_TICKS]
    slanted: dict[str, Any] = {"rotation": 30, "ha": "right", "rotation_mode": "anchor"}
    is_crowded = len(shown) * max(map(len, shown)) > AXIS_CHARACTERS
    axes.set_xticks(range(len(shown)), [literal(text) for text in shown], **(slanted if is_crowded else {}))
    axes.set_xlim(-0.5, len(shown) - 0.5)
    axes.set_xlabel(literal(name if shown == by_merit else f"{name}, the best {len(shown)} of {len(by_merit):,}"))
    return {group: shown.index(text) for group, text in texts.items() if text in shown}


def _lowest_merit_on_scale(merits: Sequence[float], is_ranking: bool) -> float:
    """Return the merit below which a result would squeeze the better ones into a line.

    The best three quarters of the results keep a quarter of the axis, and the better half at least a hundredth.
    Outside of a ranking, each result counts, so all within an order of magnitude of the best one are on the scale.
    """
    finite = [each for each in merits if isfinite(each)]
    if len(finite) < 2:
        return min(finite, default=0.0)
    best, (quartile, median, _) = max(finite), quantiles(finite, method="inclusive")
    fences = [best - times * (best - each) for each, times in ((quartile, 4), (median, 100)) if each < best]
    lowest = max(fences, default=min(finite))
    return lowest if is_ranking else min(lowest, best - 9 * abs(best))


def _mark_at_edge(axes: Axes, xs: Sequence[float], colour: str, is_bottom: bool) -> None:
    """Mark rows at the worse edge of the vertical axis."""
    axes.margins(y=0.1)
    axes.plot(
        xs,
        [0.0 if is_bottom else 1.0] * len(xs),
        "v" if is_bottom else "^",
        color=colour,
        markersize=5,
        clip_on=False,
        transform=axes.get_xaxis_transform(),
        label=f"off the scale or diverged ({len(xs):,})",
    )
