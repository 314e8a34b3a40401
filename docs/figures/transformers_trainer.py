"""The tables of ``benchmarks.links.transformers_trainer`` and ``benchmarks.links.sharded_transformers``."""

from __future__ import annotations

from statistics import fmean

from benchmarks.result_rows import Row, grouped
from docs.figures.tables import load, markdown, mean, per_machine, stamped


def table() -> str:
    """Return each strategy's held-out loss, time and bytes."""
    return per_machine(load("speed/transformers_trainer"), _table)


def sharded() -> str:
    """Return the held-out loss and the bytes of exact and of quantized hybrid sharding."""
    rows = load("accuracy/sharded_transformers")
    runs = grouped(rows, "strategy")
    lines = [("before training", mean(runs["hybrid sharding"], "initial_loss", 3, interval=False), "")]
    for label, own in (("exact HSDP", runs["hybrid sharding"]), ("`quantized`", runs["quantized"])):
        lines.append((label, mean(own, "loss", 3), f"{fmean(row['bytes_sent'] for row in own) / 1e6:.0f}"))
    headings = "strategy", f"held-out loss after {rows[-1]['steps']} steps", "MB sent per host"
    return stamped(markdown(headings, lines), rows)


def _table(rows: list[Row]) -> str:
    by_strategy = grouped(rows, "strategy")
    seconds = {name: fmean(row["seconds"] for row in own) for name, own in by_strategy.items()}
    lines = [("before training", mean(rows, "initial_loss", 3, interval=False), "", "", "")]
    for name, own in by_strategy.items():
        speed, megabytes = seconds["ddp"] / seconds[name], fmean(row["bytes_sent"] for row in own) / 1e6
        lines.append((f"`{name}`", mean(own, "loss", 3), f"{seconds[name]:.0f}", f"{speed:.2f}", f"{megabytes:.0f}"))
    time = f"seconds for {rows[-1]['steps']} steps at {fmean(row['rate'] for row in rows) / 1e6:.0f} Mbit/s"
    return markdown(("strategy", "held-out loss", time, "speed ÷ DDP's", "MB sent per host"), lines)
