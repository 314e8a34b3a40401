"""Tables of a problem's groups, and comparisons with the base algorithms and with the papers."""

import json
import math
import shlex
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from statistics import fmean
from typing import Any

from tabulate import tabulate

from recipes.configuration.inventory import _validates_on_test_set
from recipes.configuration.overrides import override
from recipes.configuration.paper import _tuned
from recipes.configuration.settings import PLACES as DATA_PATHS
from recipes.report import code_identity, data_identity, escapes, parts, search
from recipes.report.intervals import Difference, difference, half_interval
from recipes.report.predicted import Network, is_simulated, own_exchange
from recipes.report.row_names import stem
from recipes.report.runs import EVERY_STEP, Group, Problem, Run, _tail, with_unit
from recipes.report.target import Target

MISSING = "–"

COMPARED = ("data.", "model.", "schedule.", "trainer.", "callbacks.")
"""Prefixes of the settings that two strategies must share to be compared. Their optimizers may differ."""

PLACES = {"strategy.workers": "trainer.workers"}
"""The config keys through which settings of simulated runs are overridden."""

LATEX = str.maketrans(
    {sign: f"\\{sign}" for sign in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"}
    | {"±": r"$\pm$", "β": r"$\beta$", "τ": r"$\tau$", "–": "--"}
)
"""Escapes for LaTeX."""

_RULE = r"\hline"

NOTE = "± is a 95 % confidence interval over seeds (Student's t); differences are paired by seed"
"""The note below each table that has an interval."""

SHARED_STEP = (
    "gives rows with the same model and batch the measured step time of the fastest one's simulated worker, and so "
    "leaves out what a method computes beyond that"
)

PARTS_OF_TIME = "sync/computing_seconds", "sync/rank_wait_seconds", "sync/link_wait_seconds"
"""The logged seconds since the previous entry."""

_MOST_BASES = 6
"""Number of bases above which a search compares a row only with the best of them."""


def head(problem: Problem, network: Network | None = None) -> list[str]:
    """Return the table's header."""
    first, *others = problem.groups
    paper = ["paper"] if any(paper_value(group) is not None for group in problem.groups) else []
    versus = [f"vs. {problem.name(first)}"] if others else []
    predicted = [] if network is None else [f"predicted ms per step, {network.name}"]
    payload = ["MB of payload"] if any(group.payload_mb is not None for group in problem.groups) else []
    took = ["MB sent per worker", *payload, "ms per step", *predicted]
    metric, *also = (with_unit(name, problem) for name in (problem.record.metric, *problem.also))
    return ["run", metric, *versus, *paper, *also, *took, "steps", "workers", "seeds"]


def rows(problem: Problem, network: Network | None = None) -> list[list[str]]:
    """Return the table's rows, one per group."""
    first, *others = problem.groups
    with_paper, with_payload = (name in head(problem) for name in ("paper", "MB of payload"))
    lines = []
    for group in problem.groups:
        line = [problem.name(group), with_interval(group.mean, group.half)]
        if others:
            versus = None if group is first else difference(group.values, first.values)
            line.append(MISSING if versus is None else _signed(versus, group.mean))
        if with_paper:
            line.append(_in_the_paper(group))
        line += [_mean(list(group.values_of(name).values())) for name in problem.also]
        line.append(number(group.average("mb_sent")))
        if with_payload:
            line.append(MISSING if group.payload_mb is None else number(group.payload_mb))
        line.append(number(group.average("ms_per_step")))
        if network is not None:
            seconds = network.seconds_per_step(group)
            line.append(MISSING if seconds is None else number(1e3 * seconds))
        line += [_extent(group, "steps"), _extent(group, "workers"), str(len(group.runs))]
        lines.append(line)
    return lines


def _ranking(problem: Problem, network: Network | None = None) -> list[list[str]]:
    """Return the header and the rows with the best first. They are compared with the first only if it is a baseline."""
    table = search.best_first(problem, [head(problem, network), *rows(problem, network)])
    if problem.has_baseline or len(problem.groups) == 1:
        return table
    return [[*line[:2], *line[3:]] for line in table]


def _ranking_note(problem: Problem) -> str:
    """Return the sentences above the first rows of a ranking."""
    count = len(problem.groups)
    shown = f"The best {search.BEST_ROWS} of {count:,} rows" if count > search.BEST_ROWS else "All rows, best first"
    return " ".join([f"{shown}, by {problem.record.metric}.", *_best_folders(problem)])


def _best_folders(problem: Problem) -> list[str]:
    """Return a sentence with the folder of the best of several runs, or with those of a search's best row."""
    runs = sorted((run for group in problem.groups for run in group.runs), key=lambda run: run.folder)  # for ties
    if search.is_search(problem):
        trial = max(problem.groups, key=search.merit)
        return [f"The best trial is in {_folders(trial.runs)}."] if math.isfinite(trial.mean) else []
    best = max(runs, key=lambda run: run.merit)
    return [f"The best run is in {_folders([best])}."] if len(runs) > 1 and math.isfinite(best.merit) else []


def folder_table(problem: Problem) -> list[list[str]]:
    """Return the header and one row for each run, with its folder."""
    lines = [["folder", "run", "seed", with_unit(problem.record.metric, problem)]]
    for group in problem.groups:
        name = problem.name(group)
        lines += [[_folders([run]), name, str(run.record.first_seed), number(run.record.value)] for run in group.runs]
    return lines


def _folders(runs: Iterable[Run]) -> str:
    """Return the runs' folders as seen from the current one. Of a folder outside it, only the end is shown."""
    here, folders = Path.cwd(), [run.folder for run in runs]
    return ", ".join(each.relative_to(here).as_posix() if here in each.parents else _tail(each) for each in folders)


def _has_intervals(problem: Problem) -> bool:
    """Return whether the table shows an interval."""
    return any(group.half is not None for group in problem.groups)


def _parameters(problem: Problem) -> str:
    """Return the size of the models, as a range if a setting has changed it."""
    low, *higher = sorted({group.record.parameters for group in problem.groups})
    return f"{low:,} to {higher[-1]:,} parameters" if higher else f"{low:,} parameters"


def _precision(problem: Problem) -> list[str]:
    """Return a phrase with Lightning's name of each precision of the runs; none if their records do not have it."""
    found = {
        str(group.settings["trainer.precision"]) for group in problem.groups if "trainer.precision" in group.settings
    }
    return [f"precision {' or '.join(sorted(found))}"] if found else []


def _subject(problem: Problem) -> str:
    """Return the model, the data, the size and the precision, for a heading."""
    record = problem.record
    return ", ".join([f"{record.model} on {record.data}", _parameters(problem), *_precision(problem)])


def target_table(problem: Problem, target: Target) -> list[list[str]]:
    """Return the header and the rows of the costs until a target. The means are over the seeds that reach it."""
    lines = [[f"until {target}", "steps", "MB of payload", f"predicted seconds, {target.network.name}", "seeds"]]
    for group in problem.groups:
        costs = target.costs(group)
        steps = f"{fmean(cost.steps for cost in costs):.0f}" if costs else "not reached"
        spent = [_mean([getattr(cost, name) for cost in costs]) for name in ("payload_mb", "seconds")]
        lines.append([problem.name(group), steps, *spent, f"{len(costs)} of {len(group.runs)}"])
    return lines


def target_note(problem: Problem, target: Target) -> str:
    """Return the assumptions of a target's table."""
    step = target.network.step
    if step is not None:
        time = f"assumes {1e3 * step:g} ms of computation per step, and adds that of the syncs"
        if any(own_exchange(group.record) for group in problem.groups):
            time += " only for presets"
    elif all(is_simulated(group.record) for group in problem.groups):
        time = SHARED_STEP
    else:
        time = "needs --step-ms, unless the workers were simulated"
    return f"Costs are per worker, at the first logged step that reaches the target; the prediction {time}."


def markdown(problem: Problem, network: Network | None = None) -> str:
    """Return the table as Markdown."""
    return as_markdown([head(problem, network), *rows(problem, network)])


def as_markdown(table: Sequence[Sequence[str]]) -> str:
    """Return a header and rows as Markdown."""
    return _tabulated([[*map(escapes.markdown, line)] for line in table], "pipe")


def _tabulated(table: Sequence[Sequence[str]], style: str) -> str:
    """Return a header and rows of escaped cells as a table whose first column is aligned left, and the others right."""
    head, *lines = table
    return tabulate(lines, head, style, disable_numparse=True, colalign=["left", *["right"] * (len(head) - 1)])


def latex(problem: Problem, network: Network | None = None) -> str:
    """Return the table as LaTeX for the package booktabs. Columns that are constant move to the caption."""
    names, lines = head(problem, network), rows(problem, network)
    alike = [place for place in range(2, len(names)) if len({line[place] for line in lines}) == 1 and len(lines) > 1]
    kept = [place for place in range(len(names)) if place not in alike]
    record = problem.record
    shared = [f"{names[place]}: {lines[0][place]}" for place in alike]
    note = [NOTE] if _has_intervals(problem) else []
    caption = ". ".join([_subject(problem), *shared, *note]) + "."
    cells = [[line[place].translate(LATEX) for place in kept] for line in (names, *lines)]
    for line in cells:
        if line[0].lstrip().startswith(("[", "*")):  # the end of the previous line would take it for its option
            line[0] = "{}" + line[0]
    tabular = _tabulated(cells, "latex_raw").splitlines()
    rules = iter([r"\toprule", r"\midrule", r"\bottomrule"])  # the style latex_booktabs would escape the cells again
    return "\n".join(
        [
            r"\begin{table}",
            rf"  \caption{{{caption.translate(LATEX)}}}",
            rf"  \label{{tab:{escapes.file_name(record.data)}-{escapes.file_name(record.model)}}}",
            r"  \centering",
            *(f"  {next(rules) if line == _RULE else line}" for line in tabular),
            r"\end{table}",
        ]
    )


def slowmo_pairs(problem: Problem) -> list[tuple[Group, Group]]:
    """Return each base together with a group that adds SlowMo to it."""

    def conditions(group: Group, base: str) -> Hashable:
        period = group.record.sync_every if base == "local_sgd" else None
        return EVERY_STEP if base in EVERY_STEP else base, period, _conditions(group)

    labels = {*EVERY_STEP, *(group.base for group in problem.groups if group.slow)}
    candidates = [group for group in problem.groups if group.method in labels]
    alike = _bases(problem, candidates, lambda base: conditions(base, base.method))
    same_optimizer = _bases(problem, candidates, lambda base: (conditions(base, base.method), _of(base, "optimizer.")))
    pairs = []
    for slow in problem.groups:
        if slow.slow and candidates:
            wanted = conditions(slow, slow.base)
            bases = same_optimizer.get((wanted, _of(slow, "optimizer."))) or alike.get(wanted, [])
            pairs += [(base, slow) for base in bases]
    return pairs


def _bases(problem: Problem, groups: Iterable[Group], key: Callable[[Group], Hashable]) -> dict[Hashable, list[Group]]:
    """Index groups by a key. Of many, a search keeps the best, or its comparisons would grow with the rows' square."""
    found: dict[Hashable, list[Group]] = {}
    for group in groups:
        found.setdefault(key(group), []).append(group)
    if not search.is_search(problem):
        return found
    return {each: bases if len(bases) <= _MOST_BASES else search.ranked(bases)[:1] for each, bases in found.items()}


def slowmo_table_pairs(problem: Problem) -> list[tuple[Group, Group]]:
    """Return the :func:`slowmo_pairs` if each base has one row with SlowMo, and else none: a sweep has its plot."""
    pairs = slowmo_pairs(problem)
    return pairs if len({base for base, _ in pairs}) == len(pairs) else []


def slowmo_table(problem: Problem) -> list[list[str]]:
    """Return the header and the rows of base → with SlowMo, as in the paper's Table 1; nothing if it has no rows."""
    if not (pairs := slowmo_table_pairs(problem)):
        return []
    papers = [_change_in_paper(problem, base, slow) for base, slow in pairs]
    lines = [["base → with SlowMo", with_unit(problem.record.metric, problem), "difference", "in the paper"]]
    for name in problem.also:
        lines[0] += [with_unit(name, problem), "difference"]
    for (base, slow), paper in zip(pairs, papers, strict=True):
        lines.append([problem.name(base), *_change(problem.record.metric, base.values, slow.values), paper])
        for name in problem.also:
            lines[-1] += _change(name, base.values_of(name), slow.values_of(name))
    if set(papers) == {MISSING}:
        return [[*line[:3], *line[4:]] for line in lines]
    return lines


def _change(metric: str, base: Mapping[int, float], slow: Mapping[int, float]) -> list[str]:
    """Format two means over the seeds that both have, and their paired difference."""
    if (paired := difference(slow, base)) is None:
        return [MISSING, MISSING]
    before = fmean(base[seed] for seed in base if seed in slow)
    like = before if metric.endswith("accuracy") else before / 10  # losses need more than two decimals
    return [f"{number(before, like)} → {number(before + paired.mean, like)}", _signed(paired, like)]


def pair_in_paper(problem: Problem, base: Group, slow: Group) -> list[float | None]:
    """Return the paper's figures for a base and for SlowMo over it."""
    return [
        problem.paper.get((group.record.experiment or "").rpartition("/")[2], paper_value(group))
        for group in (base, slow)
    ]


def _change_in_paper(problem: Problem, base: Group, slow: Group) -> str:
    """Format :func:`pair_in_paper`, and its difference."""
    before, after = pair_in_paper(problem, base, slow)
    return MISSING if before is None or after is None else f"{after - before:+.2f} ({before:.2f} → {after:.2f})"


def slowmo_lines(problem: Problem) -> list[str]:
    """Compare each strategy with SlowMo to its base: the difference, and whether it is significant."""
    lines = []
    for base, slow in slowmo_pairs(problem):
        more = [(name, difference(slow.values_of(name), base.values_of(name))) for name in problem.also]
        also = "".join(f" In {name}: {_signed(d, fmean(base.values_of(name).values()))}." for name, d in more if d)
        lines.append(f"{problem.name(slow)} vs. {problem.name(base)}: {_verdict(base, slow)}{also}")
    return lines


def optimizer_lines(problem: Problem) -> list[str]:
    """Compare the strategies whose optimizer is not the first row's with all-reduce over their own optimizer."""
    first, *others = problem.groups
    others = [group for group in others if _of(group, "optimizer._target_") != _of(first, "optimizer._target_")]
    place = {group: index for index, group in enumerate(others)}

    def conditions(group: Group) -> Hashable:
        return _conditions(group), _of(group, "optimizer.")

    bases = _bases(problem, [group for group in others if group.method in EVERY_STEP], conditions)
    pairs = [(base, group) for group in others for base in bases.get(conditions(group), ())]
    lines = []
    for base, group in sorted(pairs, key=lambda pair: place[pair[0]]):
        if place[base] < place[group] and (found := difference(group.values, base.values)):  # all-reduce comes first
            lines.append(f"{problem.name(group)} vs. {problem.name(base)}: {_signed(found, base.mean)}.")
    return lines


def time_lines(problem: Problem) -> list[str]:
    """Return a sentence with the parts of the first worker's time, for each row whose runs have measured them."""
    lines = []
    for group in problem.groups if len(problem.groups) <= search.MOST_ROWS else ():
        logged = [entry for run in group.runs for entry in run.history.values()]
        seconds = [sum(entry.get(name, 0.0) for entry in logged) for name in PARTS_OF_TIME]
        if 0 < sum(seconds) < math.inf:
            computing, ranks, link = (f"{100 * part / sum(seconds):.0f} %" for part in seconds)
            lines.append(
                f"{problem.name(group)} has computed for {computing} of its time, and waited {ranks} for other ranks "
                f"and {link} for the link."
            )
    return lines


def prediction_lines(problem: Problem, network: Network | None) -> list[str]:
    """Return a sentence on the strategies without a predicted time, and one on those whose prediction lacks a cost."""
    if network is None:
        return []
    strategies: dict[str, dict[str, None]] = {}
    for group in problem.groups:
        record = group.record
        if network.step is None and not is_simulated(record):
            sentence = "The time of {} is predicted only with --step-ms, because the workers were not simulated."
        elif network.seconds_per_step(group) is None:
            sentence = "The time of {} is not predicted, because the records do not describe the syncs."
        elif network.step is not None and own_exchange(record):
            sentence = "The predicted time of {} follows from the counted bytes, and lacks the syncs' computation."
        else:
            continue
        strategies.setdefault(sentence, {})[problem.family(group, stem(group))] = None
    return [sentence.format(", ".join(names)) for sentence, names in strategies.items()]


def search_lines(problem: Problem, network: Network | None) -> list[str]:
    """Return the sentences below the best rows of a search."""
    return [*order_lines(problem), *prediction_lines(problem, network), *_validation_lines(problem)]


def _validation_lines(problem: Problem) -> list[str]:
    """Return a sentence if the validation curves of any row are of the test set."""
    groups = problem.groups
    on_test = [each for each in groups if any(_validates_on_test_set(run.record.inventory or {}) for run in each.runs)]
    if not on_test:
        return []
    rows = "these runs" if len(on_test) == len(groups) else "; ".join(map(problem.name, on_test))
    if search.MOST_ROWS < len(on_test) < len(groups):
        rows = f"{len(on_test):,} rows"
    return [
        f"The validation set of {rows} is the test set, so a setting or epoch that is chosen by a validation metric "
        "has seen the test data. data.held_out=0.1 validates on held-out training data instead."
    ]


def order_lines(problem: Problem) -> list[str]:
    """Count, for each table of a paper, the pairwise orderings of its rows that these runs confirm.

    In a search, the best trial stands for each row of the paper.
    """
    tables: dict[tuple, list[Group]] = {}
    for group in problem.groups:
        if paper_value(group) is not None:
            paper = group.record.paper or {}
            tables.setdefault((paper.get("title"), paper.get("table")), []).append(group)
    lines = []
    for (title, table), groups in tables.items():
        if search.is_search(problem):
            groups = [*{(each.record.paper or {}).get("row"): each for each in search.ranked(groups)[::-1]}.values()]
        pairs = [(a, b) for a, b in combinations(groups, 2) if paper_value(a) != paper_value(b)]
        if not pairs:
            continue
        seen = reversed_ = 0
        for a, b in pairs:
            theirs = (paper_value(b) or 0) - (paper_value(a) or 0)
            ours = difference(_as_in_paper(b), _as_in_paper(a))
            if ours is not None and ours.is_seen:
                seen += ours.mean * theirs > 0
                reversed_ += ours.mean * theirs < 0
        lines.append(
            f"{title}, {table}: of {len(pairs)} pairwise orderings of these rows, {seen} are confirmed, {reversed_} "
            f"are reversed, and {len(pairs) - seen - reversed_} are not significant."
        )
    return lines


def _as_in_paper(group: Group) -> dict[int, float]:
    """Return the metric that the paper reports, by seed. Rows without gossip have only the table's own."""
    return group.values_of((group.record.paper or {}).get("metric", "")) or group.values


def paper_lines(problem: Problem) -> list[str]:
    """Describe, for each paper, its unstated settings, our differences from its code, and each group's row."""
    papers: dict[str, list[str]] = {}
    for group in problem.groups:
        paper = group.record.paper
        if not paper:
            continue
        about = f"{paper.get('title')} (arXiv:{paper.get('arxiv')})."
        if paper.get("unstated"):
            about += f" Not taken from the paper: {'; '.join(paper['unstated'])}."
        if paper.get("differences"):
            about += f" Differences from the authors' released code: {'; '.join(paper['differences'])}."
        place = ", ".join(filter(None, [paper.get("table"), paper.get("row")]))
        if group.departures:
            line = f"{problem.name(group)} deviates from {place}: {', '.join(group.departures)}."
            papers.setdefault(about, []).append(line)
            continue
        known = f"{_in_the_paper(group)} {paper.get('unit') or ''}".strip()
        figure = "its figure is unknown" if paper_value(group) is None else known
        if own := group.values_of(paper.get("metric", "")):
            figure += f"; compare it with {paper['metric']}, which is {_mean([*own.values()])}"
        if tuned := _tuned(group.record.experiment, group.record.settings or {}, group.runs[0].options):
            place += f", tuned to {', '.join(f'{key}={value}' for key, value in tuned.items())}"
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
        edits = _edits(problem, group)
        if record.parts:
            lines += [line for run in group.runs for line in parts.commands(run.record, edits)]
            continue
        words = ["slowmo-train", *record.options, *(["--multirun"] if len(group.runs) > 1 else [])]
        words += [*parts.from_scratch(record.overrides), *edits]
        lines.append(f"{shlex.join(words)} seed={','.join(map(str, group.values))}")
    return list(dict.fromkeys(lines))


def _edits(problem: Problem, group: Group) -> list[str]:
    """Return the overrides that stand for a group's config edits. Its settings have only the ends of data paths."""
    record = group.record
    typed = {word.lstrip("+").partition("=")[0] for word in record.overrides}
    edits = []
    for key, value in {**problem.edited(group), **group._shown_data}.items():
        if key == data_identity.MARK or key.endswith(code_identity.MARK) or (key in DATA_PATHS and key in typed):
            continue
        if key in (record.data_paths or {}):
            edits.append(override(f"++{key}", (record.data_paths or {})[key]))
        else:
            edits.append(f"++{PLACES.get(key, key)}={_for_hydra(value)}")
    return edits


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


def _mean(values: Sequence[Any]) -> str:
    """Format the mean of the seeds' values with its interval; a dash if there are none, or one is None."""
    return with_interval(fmean(values), half_interval(values) or None) if values and None not in values else MISSING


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


def _conditions(group: Group) -> Hashable:
    """Return what two groups must share to be compared."""
    return parts.identity(group.record, COMPARED), group.record.workers, _of(group, COMPARED)


def _of(group: Group, prefix: str | tuple[str, ...]) -> Hashable:
    """Return the settings whose keys have a prefix."""
    return _frozen({key: value for key, value in group.settings.items() if key.startswith(prefix)})


def _frozen(value: Any) -> Hashable:
    if isinstance(value, dict):
        return frozenset((key, _frozen(inner)) for key, inner in value.items())
    return tuple(map(_frozen, value)) if isinstance(value, list) else value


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
