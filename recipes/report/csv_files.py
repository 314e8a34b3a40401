"""``table.csv`` and ``curves.csv``: the numbers of the tables and of the plots, unrounded."""

import csv
import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from math import isfinite
from statistics import fmean
from typing import Any

from recipes.report import escapes, summary
from recipes.report.intervals import difference, half_interval, spread
from recipes.report.plots import RATE, SOURCES, TRAINING_LOSSES
from recipes.report.predicted import Network
from recipes.report.runs import Group, Problem, Run
from recipes.report.swept import STRATEGY, sweeps
from recipes.report.target import Target

_POINT = "data", "model", "row", "seed", "metric", "value", "step", *SOURCES, "predicted_seconds"
"""The first columns of ``curves.csv``."""

_NUMBER_LISTS = "seeds", "values"
"""The columns whose texts are no user's, and may begin with a minus."""


def table(problems: Sequence[Problem], link: Network, targets: Sequence[Target | None] = ()) -> str:
    """Return one line for each row, with its cells of all tables. Columns that only some reports have come last."""
    names = [
        *("data", "model", "run", "experiment", "strategy", "sync_every", "slow_momentum", "settings", "metric"),
        *("mode", "mean", "spread", "half_interval", "difference", "difference_half_interval", "paper", "paper_spread"),
        *("mb_sent", "ms_per_step", "steps", "workers", "seeds", "values", "payload_mb"),
        *dict.fromkeys(name for problem in problems for name in problem.also),
        *("target", "seeds_at_target", "steps_to_target", "payload_mb_to_target", "seconds_to_target", "folders"),
        *("baseline", "link", "predicted_ms_per_step", "fewest_steps", "most_steps", "target_metric"),
        *("steps_to_target_half_interval", "payload_mb_to_target_half_interval", "seconds_to_target_half_interval"),
    ]
    lines = []
    for problem, target in zip_longest(problems, targets):
        with_slowmo = dict(summary.slowmo_table_pairs(problem))
        for group in problem.groups:
            line = _result(problem, group) | _costs(group, link)
            if target is not None:
                line |= _until(target, group)
            if group in with_slowmo:
                line |= _slowmo_gain(problem, group, with_slowmo[group])
            lines.append(line)
    return _as_csv(names, lines)


def curves(problems: Sequence[Problem], metrics: Sequence[str], link: Network) -> str:
    """Return one line for each logged or final value that the plots show, of all rows and seeds.

    Args:
        problems: the rows.
        metrics: the metric of each problem's training curves.
        link: the link for which time is predicted.
    """
    lines = []
    for problem, metric in zip(problems, metrics, strict=True):
        swept = {key: sweep.values for key, sweep in sweeps(problem).items() if key != STRATEGY}
        for group in problem.groups:
            row: dict[str, Any] = {"data": group.record.data, "model": group.record.model, "row": problem.name(group)}
            row |= {key: values.get(group) for key, values in swept.items()}
            for run in group.runs:
                points = _points(group, run, {metric, *problem.also, *TRAINING_LOSSES}, link)
                lines += [row | {"seed": run.record.first_seed} | point for point in points]
    return _as_csv(_POINT, lines)


def _points(group: Group, run: Run, metrics: set[str], link: Network) -> Iterator[dict[str, Any]]:
    """Yield a run's logged values of some metrics and of its learning rates, and then its final value."""
    elapsed, record = link.elapsed(group, run), run.record
    for step, logged in sorted(run.history.items()):
        spent = {column: logged.get(source) for column, source in SOURCES.items()}
        spent |= {"step": step + 1, "predicted_seconds": elapsed.get(step)}  # loggers count from 0
        for name, value in logged.items():
            if (name in metrics or RATE.fullmatch(name)) and isfinite(value):
                yield spent | {"metric": name, "value": value}
    final = {"metric": f"final {record.metric}", "value": record.value, "step": record.steps}
    spent = {column: getattr(record, column) for column in SOURCES}
    yield final | spent | {"predicted_seconds": elapsed.get(record.steps - 1)}


def _result(problem: Problem, group: Group) -> dict[str, Any]:
    """Return what a row has trained, its final metrics, and its difference from the first row."""
    record, first = group.record, problem.groups[0]
    fields = "data", "model", "experiment", "metric", "mode", "sync_every", "slow_momentum", "workers"
    line: dict[str, Any] = {name: getattr(record, name) for name in fields}
    line |= {"run": problem.name(group), "strategy": record.label, "settings": " ".join(group.changed)}
    line |= {"mean": group.mean, "spread": spread(list(group.values.values())), "half_interval": group.half}
    line |= {"seeds": " ".join(map(str, group.values)), "values": " ".join(map(repr, group.values.values()))}
    line["folders"] = summary._folders(group.runs)
    if group is not first:
        line |= {"baseline": problem.name(first), **_difference("difference", group.values, first.values)}
    if (paper := summary.paper_value(group)) is not None:
        line |= {"paper": paper, "paper_spread": (record.paper or {}).get("spread")}
    for name in problem.also:
        line |= _mean(name, [*group.values_of(name).values()])
    return line


def _costs(group: Group, link: Network) -> dict[str, Any]:
    seconds, steps = link.seconds_per_step(group), [run.record.steps for run in group.runs]
    line: dict[str, Any] = {name: group.average(name) for name in ("mb_sent", "ms_per_step", "steps")}
    line |= {"payload_mb": group.payload_mb, "fewest_steps": min(steps), "most_steps": max(steps)}
    return line | {"link": link.name, "predicted_ms_per_step": None if seconds is None else 1e3 * seconds}


def _until(target: Target, group: Group) -> dict[str, Any]:
    costs = target.costs(group)
    line = {"target": target.value, "target_metric": target.metric, "seeds_at_target": len(costs)}
    for name in ("steps", "payload_mb", "seconds"):
        line |= _mean(f"{name}_to_target", [getattr(cost, name) for cost in costs])
    return line


def _slowmo_gain(problem: Problem, base: Group, slow: Group) -> dict[str, Any]:
    """Return a base's cells in the table of base → with SlowMo."""
    line = {"with_slowmo": problem.name(slow), **_difference("slowmo_difference", slow.values, base.values)}
    line |= zip(("paper_base", "paper_with_slowmo"), summary.pair_in_paper(problem, base, slow), strict=True)
    for name in problem.also:
        line |= _difference(f"{name}_slowmo_difference", slow.values_of(name), base.values_of(name))
    return line


def _mean(column: str, values: Sequence[Any]) -> dict[str, Any]:
    if not values or None in values:
        return {}
    return {column: fmean(values), f"{column}_half_interval": half_interval(values)}


def _difference(column: str, values: Mapping[int, float], others: Mapping[int, float]) -> dict[str, Any]:
    found = difference(values, others)
    return {column: found.mean, f"{column}_half_interval": found.half} if found else {}


def _as_csv(first: Iterable[str], lines: Sequence[Mapping[str, Any]]) -> str:
    """Return lines as CSV, with some columns first. No text of a user is a formula to a spreadsheet."""
    names = [*dict.fromkeys([*first, *(name for line in lines for name in line)])]
    file = io.StringIO()
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(map(escapes.spreadsheet, names))
    for line in lines:
        writer.writerow(
            line.get(name) if name in _NUMBER_LISTS else escapes.spreadsheet(line.get(name)) for name in names
        )
    return file.getvalue()
