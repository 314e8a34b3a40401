"""Finds the settings that a sweep has varied, and arranges the rows for the plot of each."""

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from recipes.configuration.settings import PLACES
from recipes.report import code_identity, data_identity, parts, row_names, search
from recipes.report.intervals import difference
from recipes.report.row_names import NUMBERS, Setting, by_stem, stem
from recipes.report.runs import EVERY_STEP, Group, Problem

MOST_SERIES = 15
"""Number of entries in a legend above which each strategy's rows are one series of points."""

FEWEST_MIXED = 3
"""Number of values from which a number has a plot although other overrides change with it, outside of a search."""

MOST_BASELINES = 3
"""Number of horizontal lines in a plot."""

STRATEGY = "strategy"
"""The key under which a search over several experiments or strategies compares them."""


@dataclass(frozen=True)
class Sweep:
    """The rows in the plot of one setting.

    Attributes:
        axis: the setting's shortest name that no other setting has.
        values: the setting of each plotted row: a number, a text, or None if it is not set.
        lines: by name, the rows that differ only in the setting, in its order. A line may have a single row. There
            are none for a sweeper's trials, for texts, or if the legend could not name them all.
        baselines: the rows that are drawn as horizontal lines.
    """

    axis: str
    values: Mapping[Group, float | str | None]
    lines: Mapping[str, Sequence[Group]]
    baselines: Sequence[Group]


def sweeps(problem: Problem) -> dict[str, Sweep]:
    """Return each setting that varies within one experiment or strategy, by config key. Texts count in a search."""
    is_search = search.is_search(problem)
    keys = {*PLACES, *NUMBERS}
    for group in problem.groups:
        keys |= {*problem.edited(group), *(Setting.parse(setting).key for setting in group.changed)}
    axes = row_names.short_keys(keys.union(*(group.settings for group in problem.groups)))
    found = {}
    if is_search and len(by_stem(problem.groups)) > 1:
        found[STRATEGY] = Sweep(
            STRATEGY, {group: problem.family(group, stem(group)) for group in problem.groups}, {}, ()
        )
    for key in sorted(keys):
        values = {group: _plotted(key, group._value(key)) for group in problem.groups}
        numbers = {group: value for group, value in values.items() if isinstance(value, float)}
        lines = _lines(key, numbers)
        on_lines = {group for line in lines for group in line}
        varied = on_lines | (_varied(values, by_stem(values).values(), 2) if is_search else _swept(key, numbers))
        if not varied:
            continue
        baselines = _baselines(problem, varied)
        shown = varied.union(group for group in problem.groups if is_search and group not in baselines)
        is_numeric = not any(isinstance(values[group], str) for group in shown)
        if is_numeric and len({numbers[group] for group in shown if group in numbers}) > 1:
            shown &= numbers.keys()
        single = [group for group in problem.groups if group in shown and group not in on_lines]
        named = {}
        if not problem._has_trials and shown <= numbers.keys() and len(lines) + len(single) <= MOST_SERIES:
            named = _named(problem, key, lines, single)
        found[key] = Sweep(axes[key], {group: values[group] for group in values if group in shown}, named, baselines)
    return found


def resolved_best(groups: Iterable[Group]) -> Group | None:
    """Return the best row if its lead over each other one is resolved. A diverged row counts as behind."""
    best, *others = search.ranked(groups)
    if best.half is None or not others:
        return None
    sign = 1 if best.record.mode == "max" else -1
    leads = (difference(best.values, other.values) for other in others if math.isfinite(other.mean))
    return best if all(lead and lead.is_seen and sign * lead.mean > 0 for lead in leads) else None


def _plotted(key: str, value: Any) -> float | str | None:
    """Return a setting as a finite number if it is one, and otherwise as a text."""
    if value is None:
        return None
    if key == data_identity.MARK or key.endswith(code_identity.MARK):  # a digest may consist of digits
        return str(value)
    try:
        number = float(str(value))
    except ValueError:
        return str(value)
    return number if math.isfinite(number) else str(value)


def _varied(values: Mapping[Group, Any], sets: Iterable[Sequence[Group]], fewest: int) -> set[Group]:
    """Return the rows of those sets that have at least some number of values."""
    return {group for groups in sets if len({values[each] for each in groups}) >= fewest for group in groups}


def _swept(key: str, numbers: Mapping[Group, float]) -> set[Group]:
    """Return the rows whose commands differ only in a number, and those of experiments with many values of it."""
    commands = defaultdict(list)
    for group in numbers:
        overrides = tuple(each for each in group.changed if Setting.parse(each).key != key)
        commands[stem(group), overrides, *(group._value(other) for other in NUMBERS if other != key)].append(group)
    return _varied(numbers, commands.values(), 2) | _varied(numbers, by_stem(numbers).values(), FEWEST_MIXED)


def _lines(key: str, numbers: Mapping[Group, float]) -> dict[tuple[Group, ...], dict[str, Any]]:
    """Return the series of two or more rows that differ only in one number, each with its other settings."""
    by_method = defaultdict(list)
    for group in numbers:
        by_method[group.method].append(group)
    series, others = defaultdict(list), {}
    for method, groups in by_method.items():
        settings = {group: group.settings | {number: group._value(number) for number in NUMBERS} for group in groups}
        # A config file may copy the number to other keys, as that of simulated runs does with trainer.workers.
        copies = {name for name in settings[groups[0]] if all(settings[g].get(name) == numbers[g] for g in groups)}
        for group in groups:
            rest = {name: value for name, value in settings[group].items() if name != key and name not in copies}
            identity = method, json.dumps(rest, sort_keys=True), parts.identity(group.record)
            series[identity].append(group)
            others[identity] = rest
    return {
        tuple(sorted(groups, key=numbers.__getitem__)): others[identity]
        for identity, groups in series.items()
        if len({numbers[group] for group in groups}) > 1
    }


def _named(
    problem: Problem, key: str, lines: Mapping[tuple[Group, ...], Mapping[str, Any]], single: Sequence[Group]
) -> dict[str, Sequence[Group]]:
    """Return the lines and the single rows by their names in a legend."""
    heads = [" / ".join(dict.fromkeys(problem.family(group, group.method) for group in line)) for line in lines]
    names = [*row_names.line_names(lines, heads, key, problem._names.keys), *map(problem._label, single)]
    return dict(zip(row_names.numbered(names), [*lines, *([group] for group in single)], strict=True))


def _baselines(problem: Problem, varied: set[Group]) -> list[Group]:
    """Return the chosen baseline, and the all-reduces and SlowMo's bases that the sweep has not varied."""
    chosen = [*problem.groups[:1]] if problem.is_first_chosen else []
    methods = {*EVERY_STEP, *(group.base for group in varied if group.slow)}
    found = [group for group in problem.groups[len(chosen) :] if group not in varied and group.method in methods]
    if len(chosen) + len(found) > MOST_BASELINES:
        best = search.ranked(group for group in found if group.method in EVERY_STEP)[: MOST_BASELINES - len(chosen)]
        found = [group for group in found if group in best]
    return [group for group in (*chosen, *found) if math.isfinite(group.mean)]
