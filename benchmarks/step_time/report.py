"""The files of the benchmark: the measurements, a table and a plot."""

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from operator import itemgetter
from pathlib import Path
from statistics import median

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.result_rows import Row, read_rows
from benchmarks.step_time.estimates import estimate
from benchmarks.step_time.timing import ALONE, END_TO_END, Run, Timing
from lightning_slowmo.colours import COLOURS
from lightning_slowmo.commands.plot_labels import literal
from recipes.report.plots import STYLE

LABELS = {
    ALONE: "training alone",
    "ddp_fp16": "ddp, float16",
    "ddp_powersgd_rank_4": "ddp, PowerSGD",
    END_TO_END: "apmsqueeze, 15 % warm-up",
    "lean_at_first": "lean, first stage",
    "lean": "lean, last stage",
}
"""The rows that are not shown under their names."""

ROW_COLOURS = COLOURS | {
    ALONE: "black",
    "ddp_fp16": "#BBBBBB",
    "ddp_powersgd_rank_4": "#CC79A7",
    "lean_at_first": "#7FCEB9",
}

Rounds = dict[str, list[Timing]]
"""The timings of one model on one link, by row."""


def save(timings: Sequence[Timing], path: Path) -> None:
    """Write the measurements as JSON, with one run per line."""
    path.write_text("[\n" + ",\n".join(json.dumps(asdict(timing)) for timing in timings) + "\n]\n")


def load(path: Path) -> list[Timing]:
    """Read the result of :func:`save`, or a file of result rows."""
    if path.suffix == ".jsonl":
        return timings_of(read_rows(path))
    return [Timing(**entry | {"run": Run(**entry["run"])}) for entry in json.loads(path.read_text())]


def row_of(timing: Timing) -> Row:
    """Return a timing as a result row."""
    usage = asdict(timing)
    run = usage.pop("run")
    return {"strategy": run.pop("row"), **run, **usage}


def timings_of(rows: Sequence[Row]) -> list[Timing]:
    """Return the timings of result rows."""
    run = itemgetter("model", "hosts", "cores", "rate", "strategy", "steps")
    return [Timing(Run(*run(row)), row["seconds"], row["cpu_seconds"], row["bytes_sent"]) for row in rows]


def grouped(timings: Sequence[Timing]) -> dict[str, dict[str, Rounds]]:
    """Return the timings by the title of their model and hosts, and by the name of their link, fastest first."""
    groups: dict[str, dict[str, Rounds]] = {_title(timing.run): defaultdict(dict) for timing in timings}
    for timing in sorted(timings, key=lambda timing: -(timing.run.rate or float("inf"))):
        run = timing.run
        groups[_title(run)][link_name(run.rate)].setdefault(run.row, []).append(timing)
    return groups


def _title(run: Run) -> str:
    cores = "" if run.cores == run.hosts else f" on {run.cores} {'core' if run.cores == 1 else 'cores'}"
    return f"{run.model}, {run.hosts} hosts{cores}"


def link_name(rate: float | None) -> str:
    """Return a rate with its unit."""
    if rate is None:
        return "free link"
    return f"{rate / 1e9:g} Gbit/s" if rate >= 1e9 else f"{rate / 1e6:g} Mbit/s"


def median_seconds(timings: Sequence[Timing]) -> float:
    """Return the median step time of some rounds."""
    return median(timing.seconds for timing in timings)


def _rows(links: Sequence[Rounds]) -> list[str]:
    return list(dict.fromkeys(row for rounds in links for row in rounds))


def table(links: dict[str, Rounds]) -> str:
    """Return the median step times of one model as Markdown, and the estimates of ``slowmo-plan`` over them."""
    header = ["", "MB per step", *(cell for link in links for cell in (f"{link}: ms", "÷ alone", "÷ ddp", "plan ÷ ms"))]
    lines = [header]
    for row in _rows([*links.values()]):
        sent = [timing.bytes_sent for rounds in links.values() for timing in rounds.get(row, ()) if timing.run.rate]
        cells = [LABELS.get(row, row), f"{median(sent) / 1e6:.3f}" if sent else ""]
        for rounds in links.values():
            seconds = {name: median_seconds(timings) for name, timings in rounds.items()}
            cells.append(f"{1e3 * seconds[row]:.1f}" if row in seconds else "")
            for baseline in (ALONE, "ddp"):
                cells.append(f"{seconds[row] / seconds[baseline]:.2f}" if {row, baseline} <= seconds.keys() else "")
            planned = estimate(rounds[row][0].run, seconds[ALONE]) if {row, ALONE} <= seconds.keys() else None
            cells.append(f"{planned / seconds[row]:.2f}" if planned else "")
        lines.append(cells)
    return as_markdown(lines)


def as_markdown(lines: Sequence[Sequence[str]]) -> str:
    """Return a table, given its header and its rows."""
    header, *rows = lines
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (header, ["---"] + ["---:"] * (len(header) - 1), *rows))


def markdown(timings: Sequence[Timing]) -> str:
    """Return a table for each model."""
    return "\n".join(f"## {title}\n\n{table(links)}" for title, links in grouped(timings).items())


@rc_context(STYLE)
def draw(timings: Sequence[Timing], path: Path) -> None:
    """Plot the step time relative to training alone, in one panel per model and link."""
    groups = grouped(timings)
    rows = _rows([rounds for links in groups.values() for rounds in links.values()])
    rates = sorted({timing.run.rate for timing in timings}, key=lambda rate: -(rate or float("inf")))
    size = 1.8 + 3.4 * len(rates), 0.5 + (0.6 + 0.24 * len(rows)) * len(groups)
    figure = Figure(figsize=size, layout="constrained")
    panels = figure.subplots(len(groups), len(rates), squeeze=False, sharey=True)
    for line, (title, links) in zip(panels, groups.items(), strict=True):
        for axes, link in zip(line, map(link_name, rates), strict=True):
            axes.set_title(f"{title}, {link}", loc="left", fontsize="medium")
            _draw_bars(axes, links.get(link, {}), rows)
    panels[0, 0].set_yticks(range(len(rows)), [literal(LABELS.get(row, row)) for row in rows])
    panels[0, 0].invert_yaxis()
    figure.supxlabel("step time ÷ training alone: median and range", fontsize="medium")
    figure.savefig(path, dpi=150)


def _draw_bars(axes: Axes, rounds: Rounds, rows: Sequence[str]) -> None:
    for row, timings in rounds.items():
        ratios = [timing.seconds / median_seconds(rounds[ALONE]) for timing in timings]
        ratio, colour = median(ratios), ROW_COLOURS.get(row, "#56B4E9")
        spread = [[ratio - min(ratios)], [max(ratios) - ratio]]
        bars = axes.barh(rows.index(row), ratio, xerr=spread, color=colour, error_kw={"linewidth": 0.8})
        axes.bar_label(bars, [f"{ratio:.2f}"], padding=3, fontsize="small")
    axes.margins(x=0.18)
    axes.grid(False)
