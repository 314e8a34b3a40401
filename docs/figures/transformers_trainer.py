"""The tables of ``benchmarks.links.transformers_trainer`` and ``benchmarks.links.sharded_transformers``."""

from __future__ import annotations

from statistics import fmean

from benchmarks.result_rows import Row, grouped
from docs.figures.tables import load, markdown, mean, per_machine


def table() -> str:
    """Return each strategy's held-out loss, time and bytes."""
    return per_machine(load("speed/transformers_trainer"), _table)


def _table(rows: list[Row]) -> str:
    by_strategy = grouped(rows, "strategy")
    seconds = {name: fmean(row["seconds"] for row in own) for name, own in by_strategy.items()}
    lines = [("before training", mean(rows, "initial_loss", 3, interval=False), "", "", "")]
    for name, own in by_strategy.items():
        speed, megabytes = seconds["ddp"] / seconds[name], fmean(row["bytes_sent"] for row in own) / 1e6
        lines.append((f"`{name}`", mean(own, "loss", 3), f"{seconds[name]:.0f}", f"{speed:.2f}", f"{megabytes:.0f}"))
    time = f"seconds for {rows[-1]['steps']} steps at {fmean(row['rate'] for row in rows) / 1e6:.0f} Mbit/s"
    return markdown(("strategy", "held-out loss", time, "speed ÷ DDP's", "MB sent per host"), lines)
