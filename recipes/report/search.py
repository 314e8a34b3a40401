"""Ranks the rows of a hyperparameter search, and finds the settings that it has varied.

The default target is the best value that the better half of the rows reach, or the best 15. The plots show every trial
over each searched setting, the five best curves, and at most the eight best lines of a grid. The whole ranking follows
on the page, collapsed.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any

from recipes.configuration.settings import PLACES
from recipes.report.row_names import Setting, by_stem, stem
from recipes.report.runs import Group, Problem, merit_of
from recipes.storage.record import SWEPT

MOST_ROWS = 30
"""Number of rows above which any sweep counts as a search, whose page and printed table show the best rows first."""

BEST_ROWS = 15
"""Number of a search's rows that are shown at first sight."""

FEWEST_VALUES = 3
"""Number of values from which a numeric setting gets a plot of its own, in a problem that is no search."""


def is_search(problem: Problem) -> bool:
    """Return whether a problem has a sweeper's trials, or too many rows to be read in the order of its table."""
    return problem._has_trials or len(problem.groups) > MOST_ROWS


def merit(group: Group) -> float:
    """Return a group's score, where larger is better. A diverged group has the lowest."""
    return merit_of(group.mean, group.record.mode)


def ranked(groups: Iterable[Group]) -> list[Group]:
    """Return groups with the best first."""
    return sorted(groups, key=merit, reverse=True)


def leading(groups: Sequence[Group]) -> list[Group]:
    """Return the better half of a search's groups, as far as they are shown. The others may have learned nothing."""
    return ranked(groups)[: min(BEST_ROWS, math.ceil(len(groups) / 2))]


def best_first(problem: Problem, table: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return a header and its rows, which are in the order of the problem's groups, with the best first."""
    head, *rows = table
    cells = dict(zip(problem.groups, rows, strict=True))
    return [[*head], *([problem._label(group), *cells[group][1:]] for group in ranked(problem.groups))]


def searched(problem: Problem) -> dict[str, dict[Group, Any]]:
    """Return the values of each setting that varies within one experiment or strategy, by config key and group.

    Outside of a search, only numbers with at least ``FEWEST_VALUES`` values count.
    """
    keys = {*PLACES, *(f"strategy.algorithm.{name}" for name in SWEPT)}
    for group in problem.groups:
        keys |= {*problem.edited(group), *(Setting.parse(setting).key for setting in group.changed)}
    namesakes = by_stem(problem.groups).values()
    found: dict[str, dict[Group, Any]] = {}
    if is_search(problem) and len(namesakes) > 1:
        found["strategy"] = {group: stem(group) for group in problem.groups}
    for key in sorted(keys):
        values = {group: _plotted(group._value(key)) for group in problem.groups}
        distinct = [{values[group] for group in groups} for groups in namesakes]
        numbers = max(sum(isinstance(value, float) for value in each) for each in distinct)
        if numbers >= FEWEST_VALUES or (is_search(problem) and max(map(len, distinct)) > 1):
            found[key] = values
    return found


def _plotted(value: Any) -> float | str | None:
    """Return a setting as a finite number if it is one, and otherwise as a text."""
    if value is None:
        return None
    try:
        number = float(str(value))
    except ValueError:
        return str(value)
    return number if math.isfinite(number) else str(value)
