"""Ranks the rows of a hyperparameter search.

The default target is the best value that the better half of the rows reach, or the best 15. The plots show every trial
over each searched setting, and the five best curves. The whole ranking follows on the page, collapsed.
"""

import math
from collections.abc import Iterable, Sequence

from recipes.report.runs import Group, Problem, merit_of

MOST_ROWS = 30
"""Number of rows above which any sweep counts as a search, whose page and printed table show the best rows first."""

BEST_ROWS = 15
"""Number of a search's rows that are shown at first sight."""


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
