"""What a GPU has run, from rows like ``make gpu``'s. Each card has its own tables; sentences are of the last."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import product
from math import inf
from statistics import median

from benchmarks.gpu.checks import COMMAND
from benchmarks.gpu.contenders import ALONE
from benchmarks.gpu.link import LATENCY
from benchmarks.gpu.programs import BASELINE
from benchmarks.result_rows import Row, grouped
from docs.figures.tables import code_of, load, markdown
from lightning_slowmo.costs.model import SIXTEEN_BITS, costs_on, plan

LABELS = {
    ALONE: "training alone",
    "ddp": "`ddp`",
    "bf16_hook": "torch's bfloat16 hook",
    "powersgd": "torch's PowerSGD hook",
    "quantized": "`quantized`",
    "quantized_2bit": "`quantized_2bit`",
    "quantized_8bit": "8 bits with error feedback",
    "slowmo": "`slowmo`",
    "lean": "`lean`, first 400 steps",
    "lean_settled": "`lean`, settled",
}
MODELS = {"gpt2": "GPT-2", "gpt2_short": "GPT-2, short steps", "gpt_1b": "GPT of 1.1 B", "resnet50": "ResNet-50"}

PLANNED = {
    **{name: name for name in ("ddp", "quantized", "quantized_2bit", "slowmo", "lean")},
    "bf16_hook": SIXTEEN_BITS,
    "lean_settled": "lean",
}
"""The preset of ``slowmo-plan`` for each strategy that has one."""


NO_PROGRAMS = "`make gpu`'s test trainings over NCCL have not run on any GPU."

OF_SUMMARIES = (
    "These rows are from an earlier script with `make gpu`'s method, which is not in the "
    "repository. Each cell is a single timing, taken after a profiler had run, so the host's share is an upper bound. "
    "`ddp` ran as a Python hook, and the peaks in the rows below PowerSGD may be 1 GB too high."
)
"""The source and the limits of the step times that are stored as summaries."""


def _current(part: str, *columns: str) -> dict[str, list[Row]]:
    """Return for each card the rows of its last version of this package; of those with equal columns, the last."""
    current = {}
    for card, rows in grouped(load(f"speed/gpu_{part}"), "card").items():
        of_version = grouped(rows, "version")[rows[-1]["version"]]
        current[card] = [same[-1] for same in grouped(of_version, *columns).values()]
    return current


def _of_last_card(part: str, *columns: str) -> list[Row]:
    return next(reversed(_current(part, *columns).values()), [])


def _timings() -> list[Row]:
    return _of_last_card("step_times", "model", "strategy", "gbit")


def _where(row: Row) -> str:
    return f"one {row['card']} with version {row['version']}"


def _per_card(table: Callable[[list[Row]], str], models: Collection[str]) -> str:
    """Return a table of each card's step times with some models, with a caption."""
    tables = []
    for of_card in _current("step_times", "model", "strategy", "gbit").values():
        if not (rows := [row for row in of_card if row["model"] in models]):
            continue
        limits = f" {OF_SUMMARIES}" if rows[-1].get("summary") else ""
        tables.append(f"{table(rows)}\n\n*On one {rows[-1]['card']}; {code_of(rows)}.{limits}*")
    return "\n\n".join(tables)


def timed_on() -> str:
    """Return the card and the version of :func:`slowdowns`."""
    return _where(_timings()[-1])


def seconds(strategy: str, gbit: float | None) -> float:
    """Return a strategy's step time with GPT-2 on a link; None is a free one."""
    return grouped(_timings(), "model", "strategy", "gbit")["gpt2", strategy, gbit][0]["seconds"]


def _gigabytes(rows: Iterable[Row]) -> str:
    peaks = [row["peak_bytes"] for row in rows if row["peak_bytes"]]
    return f"{max(peaks) / 1e9:.1f}" if peaks else ""


def _slowdown(row: Row) -> float:
    return row["seconds"] / row["alone_seconds"]


def slowdowns(gbit: float) -> dict[str, float]:
    """Return each strategy's step time with GPT-2 on a link, divided by that of training alone in the same run."""
    return {row["strategy"]: _slowdown(row) for row in _timings() if (row["model"], row["gbit"]) == ("gpt2", gbit)}


def step_times(model: str) -> str:
    """Return a model's milliseconds per step at each rate, with the bytes and the peak memory."""

    def table(rows: list[Row]) -> str:
        rates = sorted({row["gbit"] or inf for row in rows}, reverse=True)
        lines = []
        for name, label in LABELS.items():
            if own := {row["gbit"] or inf: row for row in rows if row["strategy"] == name}:
                times = (f"{1e3 * own[rate]['seconds']:.0f}" if rate in own else "" for rate in rates)
                sent = median(row["bytes_per_step"] for row in own.values())
                lines.append((label, *times, f"{sent / 1e6:.0f}", _gigabytes(own.values())))
        links = ("free link" if rate == inf else f"{rate:g} Gbit/s" for rate in rates)
        return markdown(("ms per step", *links, "MB sent", "peak GB"), lines)

    return _per_card(table, [model])


def models(gbit: str) -> str:
    """Return the step times on a link, the emulation's share and the peak memory of the models other than GPT-2."""

    def table(rows: list[Row]) -> str:
        shown = {(row["model"], row["strategy"]): row for row in rows if row["gbit"] == float(gbit)}
        shown |= {(row["model"], ALONE): row for row in rows if row["strategy"] == ALONE}
        lines = [line(shown[key]) for key in product(MODELS, LABELS) if key in shown]
        headings = "model", "strategy", "ms per step", "÷ training alone", "mirror's ms", "peak GB"
        return markdown(headings, lines, labels=2)

    def line(row: Row) -> list[str]:
        mirror = f"{1e3 * row['mirror_seconds']:.1f}" if "mirror_seconds" in row else ""
        times = f"{1e3 * row['seconds']:.1f}", f"{_slowdown(row):.2f}", mirror
        return [MODELS[row["model"]], LABELS[row["strategy"]], *times, _gigabytes([row])]

    return _per_card(table, MODELS.keys() - {"gpt2"}) or "No GPU has timed the other models."


def planner_ratio(row: Row) -> float:
    """Return the step time that ``slowmo-plan`` estimates for a row, divided by the measured one."""
    link = (1e9 * row["gbit"], LATENCY) if row["gbit"] else (inf, 0.0)
    parameters = row["parameters"]
    options = {"at_first": row["strategy"] == "lean", "costs": costs_on("gpu", parameters)}
    estimates = plan(parameters, row["alone_seconds"], row["workers"], *link, **options)
    return estimates[PLANNED[row["strategy"]]]["step"] / row["seconds"]


def planner() -> str:
    """Return the range of :func:`planner_ratio` for each strategy, over all models and rates."""
    runs = grouped((row for row in _timings() if not row.get("summary")), "strategy")
    if not runs:
        return "No GPU has timed the code that the planner describes."
    lines = []
    for name in (name for name in PLANNED if name in runs):
        ratios = [*map(planner_ratio, runs[name])]
        lines.append((LABELS[name], len(ratios), *(f"{statistic(ratios):.2f}" for statistic in (min, median, max))))
    return markdown(("estimate ÷ measurement", "rows", "lowest", "median", "highest"), lines)


def what_has_run() -> str:
    """Return a paragraph with the card, the versions, and the outcomes of the checks and the programs."""
    checks = _of_last_card("checks", "check")
    tests = [row for row in checks if row["check"] != COMMAND]
    commands = [row for row in checks if row["check"] == COMMAND]
    outcomes = Counter[str]()
    for row in tests:
        outcomes[row["outcome"]] += row.get("count", 1)
    total = tests[-1]["tests"]
    counts = f"{outcomes['passed']} of {total} GPU tests passed and {outcomes['failed'] or 'none'} failed"
    if others := total - outcomes["passed"] - outcomes["failed"]:
        counts += f" ({others} skipped or cut short)"
    versions = "Python {python}, torch {torch}, Triton {triton} and NCCL {nccl}".format_map(checks[-1])
    command = next((f"{row['outcome']} over {row['backend'].replace('nccl', 'NCCL')}" for row in commands), "not ended")
    runs = [row["outcome"] for row in _runs_of_programs()]
    of_programs = f"Of {len(runs)} test trainings over NCCL, {runs.count('passed')} passed."
    return (
        f"On {_where(checks[-1])}, under {versions}, {counts}. `{COMMAND}` has {command}. "
        f"{of_programs if runs else NO_PROGRAMS}"
    )


def _runs_of_programs() -> list[Row]:
    return [row for row in _of_last_card("programs", "program", "strategy") if row["strategy"] != BASELINE]


def programs() -> str:
    """Return the fall of each run's loss as a share of its fall under ``ddp``, and whether the run has failed."""

    def cell(row: Row) -> str:
        return f"{row['progress']:.2f}" if row["outcome"] == "passed" else "**failed**"

    runs = {(row["program"], row["strategy"]): row for row in _runs_of_programs()}
    if not runs:
        return NO_PROGRAMS
    strategies = [*dict.fromkeys(sorted(strategy for _, strategy in runs))]
    lines = [
        (f"`{program}`", *(cell(runs[program, each]) if (program, each) in runs else "" for each in strategies))
        for program in sorted({program for program, _ in runs})
    ]
    return markdown(("program", *(f"`{each}`" for each in strategies)), lines)
