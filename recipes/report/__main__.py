"""``slowmo-report``: writes tables and plots of finished runs."""

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from recipes.configuration.command_lines.report import make_parser
from recipes.configuration.tables import compose_train, rows, table_named
from recipes.report import csv_files, escapes, search, selection, stored_rows, summary
from recipes.report.page import page
from recipes.report.plots import Picture, draw
from recipes.report.predicted import Network
from recipes.report.runs import Problem, Run, find, group
from recipes.report.target import Target, choose_target
from recipes.storage.record import validation_counterpart

_MOST_REMARKS = 20
"""Number of remarks that are printed. A search over few values repeats many trials, and the page names them all."""


def check_options(options: str, table: str) -> list[str]:
    """Check the ``report`` line of a table's file, and return the metrics that it names.

    Raises:
        SystemExit: if an option is unknown, or its value is invalid.
    """
    parser = make_parser()
    parser.prog, parser.usage = f"`report` of the table {table}", "the options of slowmo-report --help"
    try:
        a = parser.parse_args([table, *shlex.split(options)])
        if a.paper:
            paper_figures(a.paper)
    except ValueError as error:
        parser.error(str(error))
    return [*a.also, *filter(None, [a.metric])]


def main(arguments: Sequence[str] | None = None, made_by: str | None = None) -> None:
    """Read the runs, print the tables and write the report.

    Args:
        arguments: the command-line arguments.
        made_by: the command that started all the runs, if there was one.

    Raises:
        SystemExit: if there is no finished run, or the report cannot be written.
    """
    a = make_parser().parse_args(arguments)
    try:
        runs, unread = find(a.folders, a.config_dir)
        paper = paper_figures(a.paper) if a.paper else {}
    except (FileNotFoundError, ValueError) as error:
        sys.exit(str(error))
    problems, replaced = group(runs)
    remarks = [*unread, *replaced]
    printed = remarks[:_MOST_REMARKS] if problems else remarks
    for line in printed:
        print(line, file=sys.stderr)
    if len(printed) < len(remarks):
        print(f"index.html has {len(remarks) - len(printed):,} more such remarks.", file=sys.stderr)
    if not problems:
        sys.exit(f"No finished run in {', '.join(map(str, a.folders))}: a finished run has a result.json.")

    def missing(message: str) -> None:
        if not a.skip_missing:
            sys.exit(message)
        remarks.append(f"Left out of the report: {message}")
        print(remarks[-1], file=sys.stderr)

    final = sorted({name for run in runs for name in run.record.metrics})
    if unknown := [name for name in a.also if name not in final]:
        missing(f"{', '.join(unknown)}: no run has its final value. They have: {', '.join(final) or 'none'}.")
    also = tuple(name for name in a.also if name in final)
    problems = [replace(problem, also=also, paper=paper) for problem in problems]
    link = Network(a.bandwidth or 1e8, a.latency, a.step_ms)
    link = link.with_shared_steps(each for problem in problems for each in problem.groups)
    network = link if a.bandwidth else None
    problems = selection.with_rows(problems, a.row, missing)
    if a.baseline is not None:
        problems = selection.with_baseline(problems, a.baseline)
    metrics = [a.metric or curve_metric(problem) for problem in problems]
    plotted = [*zip(problems, metrics, strict=True)]
    targets = [choose_target(problem, metric, a.target, link) for problem, metric in plotted]
    if a.target is not None and not any(targets):
        missing("--target needs the curve of a metric that the runs logged during training: name one with --metric.")
    drawn = [(problem, draw(problem, metric, network)) for problem, metric in plotted]
    if a.metric and not any(name.name.startswith("over_") for _, pictures in drawn for name in pictures):
        logged = sorted({name for run in runs for row in run.history.values() for name in row})
        missing(f"No run logged {a.metric!r}. They logged: {', '.join(logged) or 'nothing'}.")
    if escaped := sorted({each for _, pictures in drawn for picture in pictures for each in picture._escaped}):
        remarks.append(
            f"No installed font has the characters {''.join(escaped)!r}, so the PNG and PDF files show their code "
            "points. Install a font that has them, such as Noto Sans CJK for Chinese, Japanese and Korean."
        )
        print(remarks[-1], file=sys.stderr)
    out = a.out or a.folders[0] / "report"
    if not a.out and not Path(os.path.realpath(out)).is_relative_to(a.folders[0].resolve()):
        sys.exit(f"{out} is a link to {os.path.realpath(out)}. To write the report there, name that folder with --out.")
    title = a.title or default_title(runs)
    numbers = {
        "table.csv": csv_files.table(problems, link, targets),
        "curves.csv": csv_files.curves(problems, metrics, link),
    }
    try:
        text = write(out, title, drawn, remarks, network, made_by, targets, numbers)
    except OSError as error:
        sys.exit(f"The report cannot be written to {out} ({error}). Choose a writable folder with --out.")
    has_plots = any(pictures for _, pictures in drawn)
    plots = "plots, curves.csv, " if has_plots else ""
    text += f"\n\nWritten to {out}: table.md, table.csv, table.tex, {plots}and index.html with everything."
    if not has_plots:
        text += " There are no plots, because no run logged a validation curve."
    if any(run.record.paper and stored_rows.is_built_in(run.record) for run in runs):
        text += f" To contribute these results, send {stored_rows.FILE}."
    encoding = sys.stdout.encoding or "utf-8"
    print(text.encode(encoding, "replace").decode(encoding))  # the locale may lack some characters


def curve_metric(problem: Problem) -> str:
    """Return the default metric of the training curves: the validation counterpart of the final metric, or a loss."""
    logged = {name for group in problem.groups for run in group.runs for row in run.history.values() for name in row}
    counterpart = validation_counterpart(problem.record.metric)
    return next((name for name in (counterpart, "val/nll", "val/loss") if name in logged), counterpart)


def paper_figures(table: str) -> dict[str, float]:
    """Return the published figures of a table in ``conf/table``, by the last part of each experiment's name.

    Raises:
        ValueError: if there is no such table, or it has no figures.
    """
    figures = {}
    for row in rows(table_named(table)):
        config = compose_train(row.overrides)
        if config.paper and config.paper.value is not None:
            figures[config.hydra.runtime.choices.experiment.rpartition("/")[2]] = config.paper.value
    if not figures:
        raise ValueError(f"--paper {table}: this table has no published figures. Choose cifar10, imagenet or wmt16.")
    return figures


def default_title(runs: Sequence[Run]) -> str:
    """Return the runs' experiment, else the folders of their experiments; runs without one count by their data."""
    names = {run.record.experiment or run.record.data for run in runs}
    return ", ".join(sorted(names if len(names) == 1 else {name.partition("/")[0] for name in names}))


def write(
    out: Path,
    title: str,
    drawn: Sequence[tuple[Problem, Sequence[Picture]]],
    remarks: Sequence[str] = (),
    network: Network | None = None,
    made_by: str | None = None,
    targets: Sequence[Target | None] = (),
    numbers: Mapping[str, str] | None = None,
) -> str:
    """Write all files of the report, in UTF-8.

    Args:
        out: the output folder.
        title: the heading.
        drawn: each problem with its plots.
        remarks: notes on runs that were skipped.
        network: the link for which step times are estimated, if any.
        made_by: the command that started all the runs, if there was one.
        targets: each problem's target, if any.
        numbers: the contents of the CSV files by name.

    Returns:
        The tables and comparisons, as in ``table.md``; of a search only the best rows.
    """
    out.mkdir(parents=True, exist_ok=True)
    sections = [f"# {escapes.markdown(title)}"]
    excerpts = [*sections]
    last = {(problem.record.data, problem.record.model): problem for problem, _ in drawn}
    for (problem, pictures), target in zip_longest(drawn, targets):
        record = problem.record
        prefix = f"{record.data}_{record.model}_" if len(drawn) > 1 else ""
        if last[record.data, record.model] is not problem:  # its plots would be overwritten
            prefix += f"{record.metric}_"
        for picture in pictures:
            name = escapes.file_name(prefix + picture.name)
            _without_link(out / f"{name}.png").write_bytes(picture.png)
            _without_link(out / f"{name}.pdf").write_bytes(picture.pdf)
        section = _section(problem, network, target)
        sections += section
        excerpts += _excerpt(problem, network, target) if search.is_search(problem) else section
    lines = [*([made_by, ""] if made_by else []), *(c for problem, _ in drawn for c in summary.commands(problem))]
    extra = [
        "## Folders",
        *(summary.as_markdown(summary.folder_table(problem)) for problem, _ in drawn),
        *_named("Rows of the papers", [line for problem, _ in drawn for line in summary.paper_lines(problem)]),
        "## Commands\n\n```bash\n" + "\n".join(lines) + "\n```",
        *_named("Versions", summary.versions([problem for problem, _ in drawn])),
    ]
    tables = [summary.latex(problem, network) for problem, _ in drawn]
    files = {
        "table.md": "\n\n".join([*sections, *extra]) + "\n",
        **(numbers or {}),
        "table.tex": "\n".join([*(f"% {line}".rstrip() for line in lines), *tables]) + "\n",
        "index.html": page(title, drawn, remarks, network, made_by, targets),
    }
    records = [run.record for problem, _ in drawn for each in problem.groups for run in each.runs]
    if result_rows := stored_rows.as_lines(filter(stored_rows.is_built_in, records)):
        files[stored_rows.FILE] = result_rows
    for name, content in files.items():
        _without_link(out / name).write_text(content, "utf-8", "surrogateescape")  # for undecodable arguments
    return "\n\n".join(excerpts)


def _without_link(file: Path) -> Path:
    """Return a file's path after removing a link there, with which a run's author could have any file overwritten."""
    if file.is_symlink():
        file.unlink()
    return file


def _section(problem: Problem, network: Network | None, target: Target | None) -> list[str]:
    """Return the paragraphs of Markdown with a problem's tables and comparisons."""
    paragraphs = _with_heading(problem, summary.markdown(problem, network))
    if by_base := summary.slowmo_table(problem):
        paragraphs.append(summary.as_markdown(by_base))
    lines = [*summary.slowmo_lines(problem), *summary.optimizer_lines(problem), *summary.order_lines(problem)]
    lines += [*summary.time_lines(problem), *summary.prediction_lines(problem, network)]
    paragraphs += _bullets([*summary._best_folders(problem), *lines, *summary._validation_lines(problem)])
    if target is not None:
        paragraphs += [summary.as_markdown(summary.target_table(problem, target)), summary.target_note(problem, target)]
    return paragraphs


def _excerpt(problem: Problem, network: Network | None, target: Target | None) -> list[str]:
    """Return the paragraphs of Markdown with the best rows of a search."""
    shown = 1 + search.BEST_ROWS
    others = " The report's files have all rows." if len(problem.groups) > search.BEST_ROWS else ""
    note = escapes.markdown(summary._ranking_note(problem) + others)
    paragraphs = _with_heading(problem, note, summary.as_markdown(summary._ranking(problem, network)[:shown]))
    paragraphs += _bullets(summary.search_lines(problem, network))
    if target is not None:
        costs = search.best_first(problem, summary.target_table(problem, target))
        paragraphs += [summary.as_markdown(costs[:shown]), summary.target_note(problem, target)]
    return paragraphs


def _with_heading(problem: Problem, *paragraphs: str) -> list[str]:
    """Return the paragraphs of a problem's table between its heading and its note."""
    heading = "## " + escapes.markdown(summary._subject(problem))
    common = [f"All {escapes.markdown(phrase)}." for phrase in problem.shared_phrases()]
    return [heading, *common, *paragraphs, *([f"{summary.NOTE}."] if summary._has_intervals(problem) else [])]


def _bullets(lines: Sequence[str]) -> list[str]:
    return ["\n".join(f"* {escapes.markdown(line)}" for line in lines)] if lines else []


def _named(name: str, lines: Sequence[str]) -> list[str]:
    return [f"## {name}\n\n{_bullets(lines)[0]}"] if lines else []


if __name__ == "__main__":
    main()
