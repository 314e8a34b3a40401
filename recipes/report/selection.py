"""Selects and renames the rows of a report, and chooses its baseline."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from recipes.report import search
from recipes.report.row_names import Renaming
from recipes.report.runs import Group, Problem


def with_rows(
    problems: Sequence[Problem], rows: Sequence[Sequence[str]], missing: Callable[[str], None]
) -> list[Problem]:
    """Return the problems with only the wanted rows, in that order. A table that has none of them is left out.

    Args:
        problems: the problems with all their rows.
        rows: for each ``--row``, a name and perhaps the label that replaces it.
        missing: is called with the message about a name that no table has.

    Raises:
        SystemExit: if a row is selected twice, or two rows of a table get the same name.
    """
    for name, *_ in rows:
        if not any(_matching(problem, name) for problem in problems):
            missing(_no_row("--row", name, problems))
    return [*filter(None, (_selected(problem, rows) for problem in problems))] or [*problems]


def with_baseline(problems: Sequence[Problem], name: str) -> list[Problem]:
    """Return the problems with the named row first. A table without it keeps its first row, which its header names.

    Raises:
        SystemExit: if no table has the row.
    """
    chosen = [problem.with_baseline(name) for problem in problems]
    if not any(chosen):
        raise SystemExit(_no_row("--baseline", name, problems))
    return [own or problem for own, problem in zip(chosen, problems, strict=True)]


def _selected(problem: Problem, rows: Sequence[Sequence[str]]) -> Problem | None:
    renamed: dict[Group, Renaming | None] = {}
    for name, *label in rows:
        for group in _matching(problem, name):
            if group in renamed:
                raise SystemExit(f"--row selects {problem.name(group)!r} twice: name each row once.")
            renamed[group] = Renaming(name.count(", ") + 1, *label) if label else None
    if not renamed:
        return None
    labels = {group: renaming for group, renaming in renamed.items() if renaming}
    selected = replace(problem, groups=tuple(renamed), renamed=labels, _all_names=problem._names)
    ((name, count),) = Counter(map(selected.name, selected.groups)).most_common(1)
    if count > 1:
        raise SystemExit(f"--row calls {count} rows {name!r}: give each row its own label.")
    return selected


def _matching(problem: Problem, name: str) -> list[Group]:
    """Return the row of a name, or else the rows whose names continue it after a comma."""
    names = {group: (problem.name(group), problem._label(group)) for group in problem.groups}
    exact = [group for group, own in names.items() if name in own]
    return exact or [group for group, own in names.items() if any(each.startswith(f"{name}, ") for each in own)]


def _no_row(option: str, name: str, problems: Sequence[Problem]) -> str:
    names = [*dict.fromkeys(problem.name(group) for problem in problems for group in problem.groups)]
    listed = ", ".join(map(repr, names[: search.MOST_ROWS])) + (", ..." if len(names) > search.MOST_ROWS else "")
    return f"{option} {name!r} is no row of this report: choose from {listed}."
