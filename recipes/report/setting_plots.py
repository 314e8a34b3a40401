"""Plots the final metric of every row over one setting, and marks an axis with the values of a setting.

A diverged row, or one far worse than the others, is marked at the edge.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from math import isfinite, log
from statistics import quantiles
from typing import Any

from matplotlib.axes import Axes
from matplotlib.ticker import LogLocator, NullLocator

from lightning_slowmo.commands.plot_labels import literal
from recipes.report.runs import Group, Problem, with_unit
from recipes.report.search import merit, ranked

MOST_TICKS = 12
"""Number of values up to which each has a tick. Of more categories, only this many of the best are drawn."""

AXIS_CHARACTERS = 48
"""Number of characters that fit side by side along the horizontal axis."""

LOG_RATIO = 10
"""Ratio of the largest to the smallest value from which an axis may be logarithmic."""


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
    problem: Problem, key: str, values: Mapping[Group, Any], colours: Mapping[str, str]
) -> Callable[[Axes], None]:
    """Return the plot of each group's final metric over a setting.

    Args:
        problem: the groups.
        key: the setting's config key.
        values: the setting of each group: a number, a text, or None if it is not set.
        colours: the colour of each strategy that the legend names.
    """

    def plot(axes: Axes) -> None:
        xs = _place(axes, key, values)
        best = max(xs, key=merit)
        lowest = _lowest_merit_on_scale([merit(group) for group in xs])
        series: dict[str, list[Group]] = {}
        for group in xs:
            if merit(group) >= lowest:
                label = group.record.label
                series.setdefault(label if label in colours else "other strategies", []).append(group)
        size, alpha = (28, 0.8) if len(xs) <= 100 else (9, 0.5)
        for label, groups in series.items():
            x, y, colour = [xs[group] for group in groups], [group.mean for group in groups], colours.get(label, "grey")
            axes.scatter(x, y, size, colour, alpha=alpha, linewidths=0, label=literal(label))
        if series:
            name = literal(f"best: {problem._label(best)}")
            axes.plot(xs[best], best.mean, "*", color=axes.xaxis.label.get_color(), markersize=11, label=name)
        if beyond := [xs[group] for group in xs if merit(group) < lowest]:
            _mark_at_edge(axes, beyond, is_bottom=problem.record.mode == "max")
        axes.set_ylabel(literal(with_unit(problem.record.metric, problem)))

    return plot


def _room(values: Sequence[float], is_log: bool) -> float:
    """Return the number of characters that fit between the closest two of some sorted values."""
    return AXIS_CHARACTERS * smallest_gap(values, is_log) / smallest_gap([values[0], values[-1]], is_log)


def _place(axes: Axes, key: str, values: Mapping[Group, Any]) -> dict[Group, float]:
    """Set up the horizontal axis, and return the position of each group that is drawn."""
    numbers = {group: value for group, value in values.items() if isinstance(value, float)}
    ticks = sorted(set(numbers.values()))
    has_texts = any(isinstance(value, str) for value in values.values())
    if len(ticks) > (MOST_TICKS if has_texts else 1):
        low, middle, high = ticks[0], ticks[(len(ticks) - 1) // 2], ticks[-1]
        is_log = low > 0 and high >= LOG_RATIO * low and middle - low < (high - low) / 3
        mark_numbers(axes, ticks, is_log)
        axes.set_xlabel(literal(f"{key} (log scale)" if is_log else key))
        return numbers
    texts = {group: f"{value:g}" if group in numbers else value or "not set" for group, value in values.items()}
    by_merit = list(dict.fromkeys(texts[group] for group in ranked(texts)))
    shown = by_merit[:MOST_TICKS]
    slanted: dict[str, Any] = {"rotation": 30, "ha": "right", "rotation_mode": "anchor"}
    is_crowded = len(shown) * max(map(len, shown)) > AXIS_CHARACTERS
    axes.set_xticks(range(len(shown)), [literal(text) for text in shown], **(slanted if is_crowded else {}))
    axes.set_xlim(-0.5, len(shown) - 0.5)
    axes.set_xlabel(literal(key if shown == by_merit else f"{key}, the best {len(shown)} of {len(by_merit):,}"))
    return {group: shown.index(text) for group, text in texts.items() if text in shown}


def _lowest_merit_on_scale(merits: Sequence[float]) -> float:
    """Return the merit below which a result would squeeze the better ones into a line.

    The best three quarters of the results keep a quarter of the axis, and the better half at least a hundredth.
    """
    finite = [each for each in merits if isfinite(each)]
    if len(finite) < 2:
        return min(finite, default=0.0)
    best, (quartile, median, _) = max(finite), quantiles(finite, method="inclusive")
    fences = [best - times * (best - each) for each, times in ((quartile, 4), (median, 100)) if each < best]
    return max(fences, default=min(finite))


def _mark_at_edge(axes: Axes, xs: Sequence[float], is_bottom: bool) -> None:
    """Mark rows at the worse edge of the vertical axis."""
    axes.margins(y=0.1)
    axes.plot(
        xs,
        [0.0 if is_bottom else 1.0] * len(xs),
        "v" if is_bottom else "^",
        color="grey",
        markersize=5,
        clip_on=False,
        transform=axes.get_xaxis_transform(),
        label=f"off the scale or diverged ({len(xs):,})",
    )
