"""The race's table."""

from collections.abc import Sequence
from statistics import median

from benchmarks.hosts.network import FAST
from benchmarks.race.__main__ import AT_DDP_RATE
from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.report import link_name
from docs.figures.tables import load, markdown, mean, sources_of_means, stamped, versus


def final_runs() -> list[Row]:
    """Return the race's runs, without the trials and without those of ``--own-rates``."""
    rows = load("speed/race", held_out=False, epochs=6, batch=128, width=64)
    rates = {row["lr"] for row in rows if row["strategy"] == "ddp"}
    return [row for row in rows if row["strategy"] not in AT_DDP_RATE or row["lr"] in rates]


def timed_runs() -> dict[tuple[float, str], list[Row]]:
    """Return the runs of each link and machine on which DDP was timed."""
    links = grouped([row for row in final_runs() if row["rate"] != FAST], "rate", "machine")
    return {link: rows for link, rows in links.items() if "ddp" in grouped(rows, "strategy")}


def _minutes(rows: Sequence[Row], strategy: str) -> str:
    seconds = [row["seconds"] for row in rows if row["strategy"] == strategy]
    return f"{median(seconds) / 60:.1f}" if seconds else ""


def table() -> str:
    """Return each method's times, accuracy and bytes, from the fewest bytes to the most."""
    rows, links = final_runs(), timed_runs()
    runs, lines = grouped(rows, "strategy"), []
    for name, own in sorted(runs.items(), key=lambda item: item[1][0]["mb_sent"]):
        times = (_minutes(timed, name) for timed in links.values())
        accuracies = mean(own, "accuracy", 2), versus(own, runs["ddp"], "accuracy", 2)
        costs = mean(own, "loss", 3, interval=False), mean(own, "mb_sent", 0, interval=False)
        lines.append((name, *times, *accuracies, *costs))
    minutes = (f"minutes at {link_name(rate)} on {machine}" for rate, machine in links)
    headings = "method", *minutes, "test accuracy, %", "vs. ddp", "training loss", "MB sent per host"
    shown = sources_of_means(runs.values(), "accuracy") + [row for timed in links.values() for row in timed]
    return stamped(markdown(headings, lines), [row | {"machine": None} for row in shown])
