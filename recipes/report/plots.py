"""Plots of a problem's metric against steps, megabytes sent, seconds and swept hyperparameters, and of its rates."""

import io
import logging
import re
import warnings
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import cycle
from math import ceil, isfinite
from statistics import fmean
from textwrap import wrap
from typing import Any
from unicodedata import east_asian_width

from matplotlib import rc_context, rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.text import Text
from matplotlib.ticker import LogLocator, NullLocator

from lightning_slowmo.colours import COLOURS
from lightning_slowmo.commands.plot_labels import literal
from recipes.report import fonts, search
from recipes.report.intervals import half_interval
from recipes.report.predicted import Network, is_simulated
from recipes.report.row_names import NUMBERS
from recipes.report.runs import EVERY_STEP, PAYLOAD, Group, Problem, with_unit
from recipes.report.setting_plots import Look, setting_plot
from recipes.report.swept import Sweep, sweeps

logging.getLogger("fontTools").setLevel(logging.WARNING)  # it logs every font table that it embeds in a PDF

PALETTE = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#7A3B00", COLOURS["quantized"])
"""Okabe and Ito's colour-blind-safe palette without its yellow, which is faint on white, plus brown and indigo."""

MOST_LINES = 8
"""Maximum number of curves in a plot. With more groups, only the best group of each of the best strategies is drawn."""

FEWEST_FOR_BAND = 5
"""Number of seeds from which a mean curve has a 95 % band. With fewer it would fill the plot, so each seed is drawn."""

_BEST_CURVES = 5
"""Number of curves up to which the next best groups are added, if a setting has been searched."""

_TITLE_LENGTH, _LEGEND_LENGTH = 52, 62
"""Numbers of characters that fit into a line of a title and of a legend."""

INK = "#010203"
"""Placeholder for the text colour, which SVG output replaces with ``currentColor``."""

RATE = re.compile(r"train/lr(/.+)?|lr-.+")
"""The names of logged learning rates: the recipes', also by parameter group, and Lightning's for a custom module."""

TRAINING_LOSSES = "train/epoch_loss", "train/loss"
"""The mean loss of an epoch, and that of a single batch."""

SOURCES = {"mb_sent": "progress/mb_sent", "payload_mb": PAYLOAD, "seconds": "progress/seconds"}
"""The logged names of a run's costs, by the field of its record that has their final value."""

AXES = {"steps": "optimizer steps", "mb": "MB sent per worker", "seconds": "seconds of training"}
_SOURCES = dict(zip(("mb", "payload", "seconds"), SOURCES.values(), strict=True))

STYLE: dict[Any, Any] = {
    "font.size": 11,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.alpha": 0.25,
}
"""The style of all result plots, as arguments of ``matplotlib.rc_context``."""

_INKED: dict[Any, Any] = STYLE | {
    "axes.titlesize": 12,
    "figure.autolayout": False,  # a user's matplotlibrc must not replace a fixed layout
    "text.color": INK,
    "axes.edgecolor": INK,
    "axes.labelcolor": INK,
    "xtick.color": INK,
    "ytick.color": INK,
    "svg.fonttype": "path",
    "pdf.fonttype": 42,  # TrueType, which publishers require
}


Point = tuple[float, float, list[float]]
"""A point of a mean curve: the mean x, the mean y, and each seed's y."""


@dataclass(frozen=True)
class Picture:
    """A rendered figure.

    Attributes:
        name: the file name, without a suffix.
        caption: a one-line description.
        png: the figure as PNG, on white.
        pdf: the figure as PDF, without its title, which a paper has as a caption.
        svg: the figure as inline SVG, with the page's background and text colour.
    """

    name: str
    caption: str
    png: bytes
    pdf: bytes
    svg: str
    _escaped: frozenset[str] = frozenset()  # the characters that no font has, which PNG and PDF show as code points


def draw(problem: Problem, metric: str, network: Network | None = None) -> list[Picture]:
    """Render all plots for which there are data.

    Args:
        problem: the groups to plot.
        metric: the metric of the training curves, such as ``val/accuracy``.
        network: the link for which training time is estimated, if any.

    Returns:
        The training curves and the learning rate, and the final metric over each swept setting. For a search the
        latter come first.
    """
    swept = sweeps(problem)
    over_settings = [_over_setting(problem, key, sweep) for key, sweep in swept.items()]
    has_searched = search.is_search(problem) or not swept.keys() <= NUMBERS.keys()
    curves = _curves(problem, metric, network, _BEST_CURVES if has_searched else 0)
    return over_settings + curves if search.is_search(problem) else curves + over_settings


def _curves(problem: Problem, metric: str, network: Network | None, fewest: int) -> list[Picture]:
    """Render the training curves and the learning rate, of at least ``fewest`` groups if there are as many."""
    pictures = []
    if not any(run.history for group in problem.groups for run in group.runs):
        metric = problem.record.metric  # only final values are known
    logged = [group for group in problem.groups if curve(group, metric, "mb") or curve(group, metric, "steps")]
    shown = _shown(logged, fewest)
    best = "" if len(shown) == len(logged) else f", {_choice(logged, shown)}"
    looks = _looks(shown)
    for axis, label in AXES.items():
        if axis == "mb" and shown and all(curve(group, metric, "payload") for group in shown):
            axis, label = "payload", "MB of payload per worker"
        curves = {group: points for group in shown if (points := curve(group, metric, axis))}
        if axis == "seconds" and any(is_simulated(group.record) for group in curves):
            label = "seconds of all workers in one process"
        if curves:
            caption = f"{metric} over {label}{best}"
            plot = _curve_plot(problem, curves, looks, metric, label, log=axis in ("mb", "payload"))
            pictures.append(_picture(f"over_{axis.replace('payload', 'mb')}", caption, plot))
    if network is not None:
        elapsed = {group: [network.elapsed(group, run) for run in group.runs] for group in shown}
        predicted = {
            group: [(fmean(run[round(x) - 1] for run in runs), y, seeds) for x, y, seeds in points]
            for group, runs in elapsed.items()
            if all(runs) and (points := curve(group, metric, "steps"))
        }
        label = f"predicted seconds, {network.name}"
        if predicted:
            plot = _curve_plot(problem, predicted, looks, metric, label, log=True)
            pictures.append(_picture("over_predicted_seconds", f"{metric} over {label}{best}", plot))
    for name in dict.fromkeys([*problem.also, _training_loss(shown)]):
        curves = {group: points for group in shown if len(points := curve(group, name, "steps")) > 1}
        if curves and name != metric:
            plot = _curve_plot(problem, curves, looks, name, AXES["steps"], log=False)
            pictures.append(_picture(name.replace("/", "_"), f"{name} over {AXES['steps']}{best}", plot))
    rated = shown or _shown(list(problem.groups), fewest)  # a run without validation still has a rate
    if rates := {group: points for group in rated if (points := learning_rates(group))}:
        plot = _rate_plot(problem, rates, _looks(rated))
        pictures.append(_picture("learning_rate", f"logged learning rate over {AXES['steps']}{best}", plot))
    return pictures


def _over_setting(problem: Problem, key: str, sweep: Sweep) -> Picture:
    """Render the final metric over a swept setting."""
    series = {name: [*groups] for name, groups in sweep.lines.items()} or _by_strategy(problem, sweep)
    colours = _series_colours([groups[0].method for groups in series.values()])
    looks = {
        name: Look(colour, ("-", "--")[index // len(PALETTE) % 2], "osD^vP"[index % 6] if sweep.lines else "o")
        for index, (name, colour) in enumerate(zip(series, colours, strict=True))
    }
    plot = setting_plot(problem, sweep, series, looks)
    return _picture(f"by_{key}", f"{problem.record.metric} over {sweep.axis}", plot)


def _by_strategy(problem: Problem, sweep: Sweep) -> dict[str, list[Group]]:
    """Return the rows of each of the best strategies by its name, and all other rows as one series."""
    series: dict[str, list[Group]] = {}
    for group in search.ranked(sweep.values):
        name = problem.family(group, group.method)
        series.setdefault(name if name in series or len(series) < MOST_LINES - 1 else "others", []).append(group)
    return series


def _training_loss(groups: Sequence[Group]) -> str:
    """Return the metric of the training loss: each epoch's mean, or single batches if a run has only one epoch."""
    of_epochs, of_batches = TRAINING_LOSSES
    return of_epochs if all(len(curve(group, of_epochs, "steps")) > 1 for group in groups) else of_batches


def curve(group: Group, metric: str, axis: str) -> list[Point]:
    """Return a group's mean curve, with the values of its seeds.

    Args:
        group: the runs to average.
        metric: the metric on the vertical axis.
        axis: the horizontal axis: ``"steps"``, ``"mb"``, ``"payload"`` or ``"seconds"``.

    Returns:
        The points at the steps that all seeds logged. For runs without logs, only the final value against megabytes.
    """
    if metric == group.record.metric and not any(run.history for run in group.runs):
        return [(group.average("mb_sent"), group.mean, [*group.values.values()])] if axis == "mb" else []
    runs = []
    for run in group.runs:
        points = {}
        for step, row in run.history.items():
            x = row.get(_SOURCES[axis]) if axis in _SOURCES else step + 1.0  # loggers count from 0
            if x is not None and isfinite(x) and isfinite(row.get(metric, float("nan"))):
                points[step] = (x, row[metric])
        runs.append(points)
    shared = sorted(set(runs[0]).intersection(*runs))
    return [
        (fmean(run[step][0] for run in runs), fmean(ys), ys)
        for step in shared
        for ys in [[run[step][1] for run in runs]]
    ]


def learning_rates(group: Group) -> list[Point]:
    """Return the :func:`curve` of the first parameter group's logged learning rate; empty if none was logged."""
    names = sorted({name for row in group.runs[0].history.values() for name in row if RATE.fullmatch(name)})
    return curve(group, names[0], "steps") if names else []


def _shown(logged: list[Group], fewest: int = 0) -> list[Group]:
    """Return the groups to plot: all of them, or the best of each strategy and the next best up to ``fewest``."""
    if len(logged) <= MOST_LINES:
        return logged
    by_strategy: dict[str, list[Group]] = {}
    for group in logged:
        by_strategy.setdefault(group.method, []).append(group)
    leaders = [max(groups, key=search.merit) for groups in by_strategy.values()]
    enough = search.ranked(leaders)[:MOST_LINES]
    if len(enough) >= fewest:
        return [group for group in leaders if group in enough]
    others = search.ranked(group for group in logged if group not in leaders)
    return search.ranked([*leaders, *others][:fewest])


def _choice(logged: list[Group], shown: list[Group]) -> str:
    """Describe the selection that :func:`_shown` has made, for the caption."""
    labels = {group.method for group in logged}
    if len(labels) > MOST_LINES:
        return f"the best {MOST_LINES} strategies at their best"
    if len(shown) == len(labels):
        return "each strategy at its best"
    if len(labels) == 1:
        return f"the best {len(shown)} rows"
    return "each strategy at its best, and the next best rows"


def _curve_plot(
    problem: Problem, lines: dict[Group, list], looks: dict[Group, Look], metric: str, label: str, log: bool
) -> Callable[[Axes], None]:
    def plot(axes: Axes) -> None:
        seen: list[float] = []
        for group, points in lines.items():
            xs, ys, _ = zip(*points, strict=True)
            look = looks[group]
            # The baseline is thicker, so that it stays visible under a line that coincides with it.
            axes.plot(xs, ys, color=look.colour, linestyle=look.dashes, label=literal(problem._label(group)),
                      linewidth=3.2 if group.method in EVERY_STEP else 1.8,
                      marker=look.marker if len(xs) <= 30 else "", markersize=3.5 if len(xs) > 1 else 7,
                      fillstyle="full" if look.dashes == "-" else "none")  # fmt: skip
            seen += [*ys, *_draw_spread(axes, points, look)]
        margin = 0.05 * (max(seen) - min(seen)) or abs(max(seen)) * 0.01 or 1.0
        axes.set_ylim(min(seen) - margin, max(seen) + margin)
        ends = [points[-1][0] for points in lines.values()]
        firsts = [points[0][0] for points in lines.values()]
        if log and min(firsts) > 0 and max(ends) > 8 * min(ends):
            axes.set_xscale("log")
            axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if max(ends) < 300 * min(firsts) else (1,)))
            axes.xaxis.set_major_formatter("{x:g}")
            axes.xaxis.set_minor_locator(NullLocator())
            axes.set_xlabel(f"{label} (log scale)")
        else:
            axes.set_xlabel(label)
        axes.set_ylabel(literal(with_unit(metric, problem)))

    return plot


def _draw_spread(axes: Axes, points: Sequence[Point], look: Look) -> list[float]:
    """Draw how the seeds differ around a mean curve, and return the heights that this reaches."""
    xs, means, values = zip(*points, strict=True)
    seeds = list(zip(*values, strict=True))
    if len(seeds) == 1:
        return []
    if len(seeds) < FEWEST_FOR_BAND:
        for ys in seeds:
            axes.plot(xs, ys, color=look.colour, linewidth=0.7, alpha=0.45, marker="_" * (len(xs) == 1), zorder=1.9)
        return [y for ys in seeds for y in ys if isfinite(y)]
    halves = [half_interval(ys) or 0.0 for ys in values]
    low, high = ([mean + sign * half for mean, half in zip(means, halves, strict=True)] for sign in (-1, 1))
    if len(xs) == 1:  # a band would have no width
        axes.errorbar(xs, means, halves, fmt="none", ecolor=look.colour, alpha=0.5, capsize=4)
    else:
        axes.fill_between(xs, low, high, color=look.colour, alpha=0.12, linewidth=0)
    return [*low, *high]


def _rate_plot(problem: Problem, lines: dict[Group, list], looks: dict[Group, Look]) -> Callable[[Axes], None]:
    def plot(axes: Axes) -> None:
        for index, (group, points) in enumerate(lines.items()):
            steps, rates, _ = zip(*points, strict=True)
            look = looks[group]
            # Rows often share a schedule: each line is thinner than those under it, so that all stay visible.
            width = 1.4 + 0.7 * (len(lines) - 1 - index)
            axes.plot(steps, rates, color=look.colour, linestyle=look.dashes, linewidth=width,
                      marker=look.marker if len(steps) == 1 else "", label=literal(problem._label(group)))  # fmt: skip
        has_drops = all(group.settings.get("schedule.drops") for group in lines)
        if has_drops and all(rate > 0 for points in lines.values() for _, rate, _ in points):
            axes.set_yscale("log")
            axes.set_ylabel("learning rate (log scale)")
        else:
            axes.set_ylim(bottom=0)
            axes.set_ylabel("learning rate")
        axes.set_xlabel(AXES["steps"])

    return plot


def _series_colours(strategies: Sequence[str]) -> list[str]:
    """Return a colour for each series of a sweep. The first series of a strategy in ``COLOURS`` has that colour."""
    fixed = {strategies.index(name): COLOURS[name] for name in strategies if name in COLOURS}
    free = cycle(_free_colours(fixed.values()))
    return [fixed.get(index) or next(free) for index in range(len(strategies))]


def _free_colours(taken: Collection[str]) -> list[str]:
    """Return the rest of the palette, with the colours that stand for a strategy last."""
    return sorted((colour for colour in PALETTE if colour not in taken), key=[*COLOURS.values()].count)


def _looks(groups: Sequence[Group]) -> dict[Group, Look]:
    """Give a base algorithm (dashed) and its SlowMo variant the same colour; further variants get their own.

    The first group of each strategy in ``COLOURS`` has that colour instead.
    """
    nth: dict[Group, tuple[str, int]] = {}
    kinds: dict[tuple[str, bool], int] = {}
    for group in groups:
        base = EVERY_STEP[0] if group.base in EVERY_STEP else group.base
        kind = (base, bool(group.slow))
        nth[group] = base, kinds.get(kind, 0)
        kinds[kind] = kinds.get(kind, 0) + 1
    firsts = [group for group, (_, index) in nth.items() if not index]
    fixed = {group: COLOURS[_name(group)] for group in firsts if _name(group) in COLOURS}
    greys = (COLOURS["ddp"], "#404040", "#A8A8A8")
    grey = [group for group, (base, index) in nth.items() if base in EVERY_STEP and index < len(greys)]
    coloured = list(dict.fromkeys(key for group, key in nth.items() if group not in grey and group not in fixed))
    free = _free_colours(fixed.values())
    looks = {}
    for group, (base, index) in nth.items():
        if group in grey:
            looks[group] = Look(greys[index], "-" if group.slow else (0, (1, 1.5)), "s")
            continue
        colour = fixed.get(group) or free[coloured.index((base, index)) % len(free)]
        both = any(nth[other][0] == base and other.slow != group.slow for other in groups)
        dashes = "-" if group.slow or not both else (0, (5, 2))
        looks[group] = Look(colour, dashes, "oD^vPXp*"[PALETTE.index(colour)])
    return looks


def _name(group: Group) -> str:
    """Return the strategy's name; SlowMo without slow momentum is its base."""
    return group.record.label if group.slow else group.base


def _picture(name: str, caption: str, plot: Callable[[Axes], None]) -> Picture:
    """Render a plot. Characters that no installed font has are left to the browser, and escaped in PNG and PDF."""
    with rc_context(_INKED):
        figure = for_page = _figure(caption, plot)
        missing = fonts.lacking("".join(text.get_text() for text in figure.findobj(Text)))
        if missing:
            families, missing = fonts.fallbacks(missing)
            rcParams["font.family"] = [*rcParams["font.family"], *families]
            figure = for_page = _figure(caption, plot, missing)
        png, pdf, svg = io.BytesIO(), io.BytesIO(), io.StringIO()
        _fix_layout(figure)
        figure.savefig(png, format="png", dpi=150, metadata={"Software": None})
        with warnings.catch_warnings():
            if missing:
                warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not support")
                rcParams["svg.fonttype"] = "none"
                for_page = _figure(caption, plot, [each for each in missing if not each.isprintable()])
            for_page.savefig(svg, format="svg", transparent=True, metadata={"Date": None, "Creator": None})
        figure.axes[0].set_title("", loc="left")
        anonymous = dict.fromkeys(("CreationDate", "Creator", "Producer"))
        figure.savefig(pdf, format="pdf", bbox_inches="tight", pad_inches=0.02, metadata=anonymous)
    drawn = svg.getvalue()
    drawn = drawn[drawn.index("<svg") :].replace(INK, "currentColor")
    return Picture(name, caption, png.getvalue(), pdf.getvalue(), drawn, missing)


def _figure(caption: str, plot: Callable[[Axes], None], escaped: Collection[str] = ()) -> Figure:
    """Return a plot with its title and its legend, in which some characters are replaced by their code points."""
    figure = Figure(figsize=(5.6, 3.6), dpi=150, layout="constrained")
    axes = figure.subplots()
    plot(axes)
    if escaped:
        for label in (axes.xaxis.label, axes.yaxis.label):
            label.set_text(fonts.escaped(label.get_text(), escaped))
        ticks = [label.get_text() for label in axes.get_xticklabels()]
        if set(escaped).intersection("".join(ticks)):
            axes.set_xticklabels([fonts.escaped(tick, escaped) for tick in ticks])
    axes.set_title(literal(_wrapped(fonts.escaped(caption, escaped), _TITLE_LENGTH)), loc="left")
    handles, names = axes.get_legend_handles_labels()
    names = [_wrapped(fonts.escaped(name, escaped), _LEGEND_LENGTH) for name in names]
    columns = max(1, min(3, 66 // (max(map(_width, names)) + 9)))
    columns = ceil(len(names) / ceil(len(names) / columns))  # four names are two and two
    lines = sum(1 + name.count("\n") for name in names)
    figure.set_figheight(3.6 + 0.24 * ceil(lines / columns))  # the legend is below, never on the lines
    spacing: dict[str, Any] = {"fontsize": 10, "handlelength": 2.8, "columnspacing": 1.2}
    figure.legend(handles, names, loc="outside lower center", ncols=columns, frameon=False, **spacing)
    return figure


def _fix_layout(figure: Figure) -> None:
    """Lay a figure out once. Otherwise each format does that again, and draws the figure twice."""
    if engine := figure.get_layout_engine():
        engine.execute(figure)
    figure.set_layout_engine(None)


def _width(text: str) -> int:
    """Return the length of a text, in which the wide characters of East Asian scripts count twice."""
    return len(text) + sum(east_asian_width(character) in "WF" for character in text)


def _wrapped(text: str, length: int) -> str:
    """Break a text into lines as wide as a number of Latin characters."""
    return "\n".join(wrap(text, length * len(text) // _width(text))) if text else text
