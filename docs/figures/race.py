"""The race's tables and its picture."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.hosts.network import FAST
from benchmarks.race.__main__ import AT_DDP_RATE
from benchmarks.race.training import METHODS
from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.report import link_name
from docs.figures.tables import load, markdown, mean, sources_of_means, stamped, versus
from recipes.report.plots import STYLE

ADVICE = {
    "ddp": "fast links, such as 100 Gbit/s",
    "quantized": "**try first**: Ethernet within a site, such as 10 Gbit/s",
    "lean": "the slowest links: 1 Gbit/s or less, or between sites",
    "slowmo": "to use the SlowMo paper's method",
}
"""When to take each strategy of the README's table."""

RIVALS = {"ddp, PowerSGD": "torch's PowerSGD hook", "torchft": "torchft's DiLoCo"}
"""The other libraries' methods that the README's table shows."""

README_RATE = 25e6
"""The link of the README's table and picture."""


def final_runs() -> list[Row]:
    """Return the race's runs, without the trials and without those of ``--own-rates``."""
    rows = load("speed/race", held_out=False, epochs=6, batch=128, width=64)
    rates = {row["lr"] for row in rows if row["strategy"] == "ddp"}
    return [row for row in rows if row["strategy"] not in AT_DDP_RATE or row["lr"] in rates]


def timed_runs() -> dict[tuple[float, str], list[Row]]:
    """Return the runs of each link and machine on which DDP was timed."""
    links = grouped([row for row in final_runs() if row["rate"] != FAST], "rate", "machine")
    return {link: rows for link, rows in links.items() if "ddp" in grouped(rows, "strategy")}


def readme_runs() -> list[Row]:
    """Return the timed runs that the README shows."""
    rows = next(rows for (rate, _), rows in timed_runs().items() if rate == README_RATE)
    return [row for row in rows if row["strategy"] in (*ADVICE, *RIVALS)]


def _minutes(rows: Sequence[Row], strategy: str, digits: int) -> str:
    seconds = [row["seconds"] for row in rows if row["strategy"] == strategy]
    return f"{median(seconds) / 60:.{digits}f}" if seconds else ""


def advice() -> str:
    """Return the README's table."""
    runs, timed = grouped(final_runs(), "strategy"), readme_runs()
    labels = {name: (f'`"{name}"`', when) for name, when in ADVICE.items()}
    labels |= {name: (label, "for comparison") for name, label in RIVALS.items()}
    lines = [(*cells, _minutes(timed, name, 1), mean(runs[name], "accuracy", 1)) for name, cells in labels.items()]
    headings = "strategy", "when to take it", f"minutes at {link_name(README_RATE)}", "accuracy, %"
    return markdown(headings, lines, labels=2)


def table() -> str:
    """Return each method's times, accuracy and bytes, from the fewest bytes to the most."""
    rows, links = final_runs(), timed_runs()
    runs, lines = grouped(rows, "strategy"), []
    for name, own in sorted(runs.items(), key=lambda item: item[1][0]["mb_sent"]):
        times = (_minutes(timed, name, 1) for timed in links.values())
        accuracies = mean(own, "accuracy", 2), versus(own, runs["ddp"], "accuracy", 2)
        costs = mean(own, "loss", 3, interval=False), mean(own, "mb_sent", 0, interval=False)
        lines.append((name, *times, *accuracies, *costs))
    minutes = (f"minutes at {link_name(rate)} on {machine}" for rate, machine in links)
    headings = "method", *minutes, "test accuracy, %", "vs. ddp", "training loss", "MB sent per host"
    shown = sources_of_means(runs.values(), "accuracy") + [row for timed in links.values() for row in timed]
    return stamped(markdown(headings, lines), [row | {"machine": None} for row in shown])


@rc_context(STYLE)
def draw(rows: Sequence[Row], path: Path) -> None:
    """Plot the accuracy over the minutes of each strategy's last run."""
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.subplots()
    for row in sorted((own[-1] for own in grouped(rows, "strategy").values()), key=lambda row: row["seconds"]):
        minutes, accuracies = zip(*((point["seconds"] / 60, point["accuracy"]) for point in row["curve"]), strict=True)
        name = row["strategy"]
        axes.plot(minutes, accuracies, "o-", markevery=[-1], color=METHODS[name].colour, label=name)
    axes.set_title(f"CIFAR-10 on two hosts at {link_name(README_RATE)}, one run each", loc="left")
    axes.set(xlabel="minutes since the launch", ylabel="test accuracy, %", xlim=(0, None))
    axes.legend(loc="lower right", frameon=False)
    figure.savefig(path, dpi=150)
