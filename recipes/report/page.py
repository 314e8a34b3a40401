"""The report as one self-contained HTML page, without scripts, in the reader's light or dark colour scheme."""

from collections.abc import Sequence
from dataclasses import fields
from html import escape
from itertools import zip_longest

from recipes.report import search, summary
from recipes.report.plots import FEWEST_FOR_BAND, Picture
from recipes.report.predicted import Network
from recipes.report.runs import Group, Problem
from recipes.report.target import Target

MOST_LINES = 6
"""Number of SlowMo comparisons above which the list is collapsed."""

_STYLE = """
:root { color-scheme: light dark;
        --text: #1b1f24; --soft: #59636e; --paper: #ffffff; --line: #d1d9e0; --shade: #f6f8fa; }
@media (prefers-color-scheme: dark) {
  :root { --text: #e6e9ee; --soft: #9aa4b0; --paper: #14171c; --line: #343b45; --shade: #1d222a; }
}
body { margin: 0 auto; max-width: 72rem; padding: 1.2rem 1rem 3rem; color: var(--text); background: var(--paper);
       font: 1rem/1.5 system-ui, sans-serif; }
h1 { font-size: 1.5rem; margin: 0 0 .2rem; }
h2 { font-size: 1.2rem; margin: 2rem 0 .4rem; }
p, li { max-width: 46rem; }
.soft { color: var(--soft); }
.wide { overflow-x: auto; margin-top: 1rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: .35rem .8rem .35rem 0; border-bottom: 1px solid var(--line); text-align: right; white-space: nowrap; }
th { white-space: normal; vertical-align: bottom; }
th:first-child, td:first-child { text-align: left; white-space: normal; min-width: 8.5rem; }
.plots { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 25rem), 1fr)); gap: 1.2rem;
         margin-top: 1.2rem; }
figure { margin: 0; }
figure svg { width: 100%; height: auto; max-width: 36rem; }
pre { background: var(--shade); padding: .8rem; overflow-x: auto; border-radius: .4rem; font-size: .85rem; }
summary { cursor: pointer; margin-top: 1rem; }
"""


class _WithRoundedNames(Problem):
    """A problem whose rows have the names of the legends. A sweeper's 17 digits would push a table off the page."""

    def name(self, group: Group) -> str:
        return self._label(group)


def page(
    title: str,
    drawn: Sequence[tuple[Problem, Sequence[Picture]]],
    remarks: Sequence[str],
    network: Network | None = None,
    made_by: str | None = None,
    targets: Sequence[Target | None] = (),
) -> str:
    """Return the report as HTML.

    Args:
        title: the heading.
        drawn: each problem with its plots.
        remarks: notes on runs that were skipped.
        network: the link for which step times are estimated, if any.
        made_by: the command that started all the runs, if there was one.
        targets: each problem's target, if any.
    """
    parts = [f"<h1>{escape(title)}</h1>"]
    for (given, pictures), target in zip_longest(drawn, targets):
        problem = _WithRoundedNames(**{each.name: getattr(given, each.name) for each in fields(given)})
        record = problem.record
        parts.append(f"<h2>{escape(record.model)} on {escape(record.data)}</h2>")
        about = [summary._parameters(problem), *summary._precision(problem)]
        about += [f"all {phrase}" for phrase in problem.shared_phrases()]
        if summary._has_intervals(problem):
            about += [summary.NOTE, *_around_curves(problem)]
        else:
            about.append("no row has an interval, which needs several seeds")
        parts.append(_note(f"{'; '.join(about)}."))
        results = _search_results if search.is_search(problem) else _results
        parts += results(problem, pictures, network, target)
        parts.append(_folded("Folders", _table(summary.folder_table(problem))))
        stands_for = summary.paper_lines(problem)
        parts.append(_folded("Rows of the papers", _list(stands_for)) if stands_for else "")
        lines = escape("\n".join([*([made_by, ""] if made_by else []), *summary.commands(problem)]))
        parts.append(_folded("Commands", f"<pre>{lines}</pre>"))
    parts.append(_folded("Versions", _list(summary.versions([problem for problem, _ in drawn]))))
    parts.append(_folded("Skipped runs and warnings", _list(remarks)) if remarks else "")
    body = "\n".join(filter(None, parts))
    viewport = '<meta name="viewport" content="width=device-width, initial-scale=1">'
    top = (
        f'<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n{viewport}\n<title>{escape(title)}</title>'
    )
    return f"{top}\n<style>{_STYLE}</style>\n</head>\n<body>\n{body}\n</body>\n</html>\n"


def _around_curves(problem: Problem) -> list[str]:
    """Return what the plots show around a row's mean."""
    seeds = {len(group.runs) for group in problem.groups}
    thin = ["thin curves are single seeds"] if seeds.intersection(range(2, FEWEST_FOR_BAND)) else []
    return thin + (["bands around curves are 95 % intervals"] if max(seeds) >= FEWEST_FOR_BAND else [])


def _results(
    problem: Problem, pictures: Sequence[Picture], network: Network | None, target: Target | None
) -> list[str]:
    """Return a problem's tables, comparisons and plots."""
    parts = [_table([summary.head(problem, network), *summary.rows(problem, network)])]
    if by_base := summary.slowmo_table(problem):
        parts.append(_table(by_base))
    lines_below = [*summary.optimizer_lines(problem), *summary.order_lines(problem), *summary.time_lines(problem)]
    lines_below += summary.prediction_lines(problem, network)
    parts.append(_list([*summary._best_folders(problem), *lines_below, *summary._validation_lines(problem)]))
    pairs = summary.slowmo_lines(problem)
    parts.append(_list(pairs) if len(pairs) <= MOST_LINES else _folded("With and without SlowMo", _list(pairs)))
    if target is not None:
        parts += [_table(summary.target_table(problem, target)), _note(summary.target_note(problem, target))]
    return [*parts, _plots(pictures)]


def _search_results(
    problem: Problem, pictures: Sequence[Picture], network: Network | None, target: Target | None
) -> list[str]:
    """Return the best rows of a search and its plots. All that grows with the number of rows follows, collapsed."""
    ranking = summary._ranking(problem, network)
    parts = [
        f"<p>{escape(summary._ranking_note(problem))}</p>",
        _table(ranking[: 1 + search.BEST_ROWS]),
        _list(summary.search_lines(problem, network)),
        _plots(pictures),
    ]
    if len(problem.groups) > search.BEST_ROWS:
        parts.append(_folded(f"All {len(problem.groups):,} rows, best first", _table(ranking)))
    if target is not None:
        costs = _table(search.best_first(problem, summary.target_table(problem, target)))
        parts.append(_folded(f"Costs until {target}", _note(summary.target_note(problem, target)) + costs))
    if pairs := summary.slowmo_lines(problem):
        by_base = summary.slowmo_table(problem)
        parts.append(_folded("With and without SlowMo", (_table(by_base) if by_base else "") + _list(pairs)))
    if lines := summary.optimizer_lines(problem):
        parts.append(_folded("Against all-reduce with the same optimizer", _list(lines)))
    return parts


def _plots(pictures: Sequence[Picture]) -> str:
    figures = [f'<figure role="img" aria-label="{escape(p.caption)}">{p.svg}</figure>' for p in pictures]
    return f'<div class="plots">{"".join(figures)}</div>' if figures else ""


def _note(text: str) -> str:
    return f'<p class="soft">{escape(text)}</p>'


def _table(table: Sequence[Sequence[str]]) -> str:
    first = "".join(f"<th>{escape(cell)}</th>" for cell in table[0])
    rows = ["".join(f"<td>{escape(cell)}</td>" for cell in row) for row in table[1:]]
    lines = "\n".join(f"<tr>{row}</tr>" for row in rows)
    return f'<div class="wide"><table>\n<thead><tr>{first}</tr></thead>\n<tbody>\n{lines}\n</tbody></table></div>'


def _list(lines: Sequence[str]) -> str:
    return f"<ul>{''.join(f'<li>{escape(line)}</li>' for line in lines)}</ul>" if lines else ""


def _folded(name: str, content: str) -> str:
    return f"<details><summary>{escape(name)}</summary>{content}</details>"
