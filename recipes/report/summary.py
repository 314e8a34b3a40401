"""Tables of a problem's groups, and comparisons with the base algorithms and with the papers."""

from __future__ import annotations

import csv
import io
import json
import shlex
from collections.abc import Sequence
from itertools import combinations
from typing import Any

from recipes.report.intervals import Difference, difference, spread
from recipes.report.predicted import Network
from recipes.report.runs import EVERY_STEP, Group, Problem, repeatable, with_unit

MISSING = "–"

COMPARED = ("data.", "model.", "schedule.", "trainer.", "callbacks.")
"""Prefixes of the settings that two strategies must share to be compared. Their optimizers may differ."""

PLACES = {"strategy.workers": "trainer.workers"}
"""The config keys through which settings of simulated runs are overridden."""

LATEX = str.maketrans(
    {sign: f"\\{sign}" for sign in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"±": r"$\pm$", "β": r"$\beta$", "τ": r"$\tau$", "–": "--"}
)
"""Escapes for LaTeX."""

NOTE = "± is a 95 % confidence interval over seeds (Student's t); differences are paired by seed"
"""The note below each table."""


def head(problem: Problem, network: Network | None = None) -> list[str]:
    """Return the table's header."""
    first, *others = problem.groups
    paper = ["paper"] if any(paper_value(group) is not None for group in problem.groups) else []
    versus = [f"vs. {problem.name(first)}"] if others else []
    predicted = [] if network is None else [f"predicted ms per step, {network.name}"]
    took = ["MB sent per worker", "ms per step", *predicted]
    return ["run", with_unit(problem.record.metric), *versus, *paper, *took, "steps", "workers", "seeds"]


def rows(problem: Problem, network: Network | None = None) -> list[list[str]]:
    """Return the table's rows, one per group."""
    first, *others = problem.groups
    with_paper = "paper" in head(problem)
    lines = []
    for group in problem.groups:
        line = [problem.name(group), with_interval(group.mean, group.half)]
        if others:
            versus = None if group is first else difference(group.values, first.values)
            line.append(MISSING if versus is None else _signed(versus, group.mean))
        if with_paper:
            line.append(_in_the_paper(group))
        line += [number(group.average("mb_sent")), number(group.average("ms_per_step"))]
        if network is not None:
            seconds = network.seconds_per_step(group)
            line.append(MISSING if seconds is None else number(1e3 * seconds))
        line += [_extent(group, "steps"), _extent(group, "workers"), str(len(group.runs))]
        lines.append(line)
    return lines


def markdown(problem: Problem, network: Network | None = None) -> str:
    """Return the table as Markdown."""
    first, *rest = [head(problem, network), *rows(problem, network)]
    marks = ["---", *["---:"] * (len(first) - 1)]
    return "\n".join(f"| {' | '.join(line)} |" for line in [first, marks, *rest])


def latex(problem: Problem, network: Network | None = None) -> str:
    """Return the table as LaTeX for the package booktabs. Columns that are constant move to the caption."""
    names, lines = head(problem, network), rows(problem, network)
    alike = [place for place in range(2, len(names)) if len({line[place] for line in lines}) == 1 and len(lines) > 1]
    kept = [place for place in range(len(names)) if place not in alike]
    record = problem.record
    shared = [f"{names[place]}: {lines[0][place]}" for place in alike]
    caption = ". ".join([f"{record.model} on {record.data}, {record.parameters:,} parameters", *shared, NOTE]) + "."
    cells = [" & ".join(line[place].translate(LATEX) for place in kept) + r" \\" for line in (names, *lines)]
    return "\n".join(
        [
            r"\begin{table}",
            rf"  \caption{{{caption.translate(LATEX)}}}",
            rf"  \label{{tab:{record.data}-{record.model}}}",
            r"  \centering",
            rf"  \begin{{tabular}}{{l{'r' * (len(kept) - 1)}}}",
            *(f"    {line}" for line in (r"\toprule", cells[0], r"\midrule", *cells[1:], r"\bottomrule")),
            r"  \end{tabular}",
            r"\end{table}",
        ]
    )


def as_csv(problems: Sequence[Problem]) -> str:
    """Return the tables of all problems as CSV, with unrounded numbers."""
    names = [
        *("data", "model", "run", "experiment", "strategy", "sync_every", "slow_momentum", "settings", "metric"),
        *("mode", "mean", "spread", "half_interval", "difference", "difference_half_interval", "paper", "paper_spread"),
        *("mb_sent", "ms_per_step", "steps", "workers", "seeds", "values"),
    ]
    file = io.StringIO()
    writer = csv.DictWriter(file, names, lineterminator="\n")
    writer.writeheader()
    for problem in problems:
        for group in problem.groups:
            r = group.record
            row: dict[str, Any] = {name: getattr(r, name) for name in ("data", "model", "experiment", "metric", "mode")}
            row |= {name: getattr(r, name) for name in ("sync_every", "slow_momentum", "workers")}
            row |= {name: group.average(name) for name in ("mb_sent", "ms_per_step", "steps")}
            row |= {"run": problem.name(group), "strategy": r.label, "settings": " ".join(group.changed)}
            row |= {"mean": group.mean, "spread": spread(list(group.values.values())), "half_interval": group.half}
            if group is not problem.groups[0] and (versus := difference(group.values, problem.groups[0].values)):
                row |= {"difference": versus.mean, "difference_half_interval": versus.half}
            if paper_value(group) is not None:
                row |= {"paper": paper_value(group), "paper_spread": (r.paper or {}).get("spread")}
            row |= {"seeds": " ".join(map(str, group.values)), "values": " ".join(map(repr, group.values.values()))}
            writer.writerow(row)
    return file.getvalue()


def slowmo_lines(problem: Problem) -> list[str]:
    """Compare each strategy with SlowMo to its base: the difference, and whether it is significant."""
    lines = []
    for slow in problem.groups:
        if not slow.slow:
            continue
        names = EVERY_STEP if slow.base in EVERY_STEP else (slow.base,)
        bases = [group for group in problem.groups if group.record.label in names and _comparable(group, slow)]
        bases = [base for base in bases if _of(base, "optimizer.") == _of(slow, "optimizer.")] or bases
        lines += [f"{problem.name(slow)} vs. {problem.name(base)}: {_verdict(base, slow)}" for base in bases]
    return lines


def order_lines(problem: Problem) -> list[str]:
    """Count, for each table of a paper, the pairwise orderings of its rows that these runs confirm."""
    tables: dict[tuple, list[Group]] = {}
    for group in problem.groups:
        if paper_value(group) is not None:
            paper = group.record.paper or {}
            tables.setdefault((paper.get("title"), paper.get("table")), []).append(group)
    lines = []
    for (title, table), groups in tables.items():
        pairs = [(a, b) for a, b in combinations(groups, 2) if paper_value(a) != paper_value(b)]
        if not pairs:
            continue
        seen = reversed_ = 0
        for a, b in pairs:
            theirs = (paper_value(b) or 0) - (paper_value(a) or 0)
            ours = difference(b.values, a.values)
            if ours is not None and ours.is_seen:
                seen += ours.mean * theirs > 0
                reversed_ += ours.mean * theirs < 0
        lines.append(
            f"{title}, {table}: of {len(pairs)} pairwise orderings of these rows, {seen} are confirmed, {reversed_} "
            f"are reversed, and {len(pairs) - seen - reversed_} are not significant."
        )
    return lines


def paper_lines(problem: Problem) -> list[str]:
    """Describe, for each paper, the settings that it does not state and the row that each group reproduces."""
    papers: dict[str, list[str]] = {}
    for group in problem.groups:
        paper = group.record.paper
        if not paper:
            continue
        about = f"{paper.get('title')} (arXiv:{paper.get('arxiv')})."
        if paper.get("unstated"):
            about += f" Not stated in the paper: {'; '.join(paper['unstated'])}."
        place = ", ".join(filter(None, [paper.get("table"), paper.get("row")]))
        if group.departures:
            line = f"{problem.name(group)} deviates from {place}: {', '.join(group.departures)}."
            papers.setdefault(about, []).append(line)
            continue
        known = f"{_in_the_paper(group)} {paper.get('unit') or ''}".strip()
        figure = "its figure is unknown" if paper_value(group) is None else known
        papers.setdefault(about, []).append(f"{problem.name(group)} corresponds to {place}: {figure}.")
    return [line for about, rows in papers.items() for line in (about, *rows)]


def commands(problem: Problem) -> list[str]:
    """Return the commands that reproduce these runs."""
    lines = []
    for group in problem.groups:
        record = group.record
        if record.command is not None:
            lines.append(record.command)
            continue
        words = ["python", "-m", "recipes.train", *record.options, *(["--multirun"] if len(group.runs) > 1 else [])]
        words += repeatable(o for o in record.overrides if o.partition("=")[0] not in ("seed", "ckpt_path"))
        words += [f"++{PLACES.get(key, key)}={_for_hydra(value)}" for key, value in problem.edited(group).items()]
        lines.append(f"{shlex.join(words)} seed={','.join(map(str, group.values))}")
    return list(dict.fromkeys(lines))


def versions(problems: Sequence[Problem]) -> list[str]:
    """Return the distinct sets of package versions among the runs."""
    found = {
        ", ".join(f"{name} {version or 'unknown'}" for name, version in run.record.versions.items())
        for problem in problems
        for group in problem.groups
        for run in group.runs
    }
    return sorted(found - {""})


def paper_value(group: Group) -> float | None:
    """Return the paper's figure; None if there is none, or the runs deviate from the paper's settings."""
    return None if group.departures else (group.record.paper or {}).get("value")


def with_interval(mean: float, half: float | None) -> str:
    """Format ``mean ± half``, or only the mean."""
    return number(mean) + ("" if half is None else f" ± {number(half, like=mean)}")


def number(value: float, like: float | None = None) -> str:
    """Format a number with a precision that depends on its magnitude, or on the magnitude of ``like``."""
    size = abs(value if like is None else like)
    return f"{value:.0f}" if size >= 1000 else f"{value:.2f}" if size >= 1 else f"{value:.4f}"


def _extent(group: Group, name: str) -> str:
    """Format the value that all runs share, or the range of their values."""
    low, *between = sorted({getattr(run.record, name) for run in group.runs})
    return f"{low} to {between[-1]}" if between else str(low)


def _signed(difference: Difference, like: float) -> str:
    """Format a difference with its sign, at the precision of ``like``."""
    half = "" if difference.half is None else f" ± {number(difference.half, like)}"
    return f"{'-' if difference.mean < 0 else '+'}{number(abs(difference.mean), like)}{half}"


def _in_the_paper(group: Group) -> str:
    """Format the paper's figure, with the paper's ± if it has one."""
    value, theirs = paper_value(group), (group.record.paper or {}).get("spread")
    if value is None:
        return MISSING
    return (f"{value:g}" if value < 10 else f"{value:.2f}") + ("" if theirs is None else f" ± {theirs:g}")


def _comparable(base: Group, slow: Group) -> bool:
    a, b = base.record, slow.record
    same_period = a.sync_every == b.sync_every or base.base != "local_sgd"
    return a.workers == b.workers and same_period and all(_of(base, part) == _of(slow, part) for part in COMPARED)


def _of(group: Group, part: str) -> dict[str, Any]:
    return {key: value for key, value in group.settings.items() if key.startswith(part)}


def _verdict(base: Group, slow: Group) -> str:
    theirs = [paper_value(group) for group in (base, slow)]
    paper = f" The paper has {theirs[1] - theirs[0]:+.2f}." if None not in theirs else ""  # type: ignore[operator]
    found = difference(slow.values, base.values)
    if found is None:
        return f"no seed in common.{paper}"
    steps = "" if base.record.steps == slow.record.steps else " (with different numbers of steps)"
    if found.half is None:
        verdict = "no interval (too few seeds, or identical differences)"
    elif not found.is_seen:
        verdict = "no significant difference"
    else:
        verdict = ("better" if (found.mean > 0) == (base.record.mode == "max") else "worse") + " with SlowMo"
    return f"{_signed(found, base.mean)}{steps}: {verdict}.{paper}"


def _for_hydra(value: Any) -> str:
    """Format a value for Hydra's command line."""
    return json.dumps(value, separators=(",", ":")) if not isinstance(value, str) else value
