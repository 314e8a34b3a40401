"""The tables of ``quantized`` with 2 bits. Each has its own runs of DDP or of 4 bits, from the same machine."""

from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.report import link_name
from docs.figures.fine_tuning import LABELS, per_step, step_seconds
from docs.figures.tables import by_seed, in_percent, load, markdown, stamped, versus


def above_ddp(task: str) -> tuple[list[Row], list[Row]]:
    """Return a task's runs with 2 bits and DDP's, with their results in percent of DDP's."""
    runs = grouped(load("accuracy/two_bits", task=task), "strategy")
    return in_percent(runs["quantized, 2 bits"], runs["ddp"], "value")


def tasks() -> str:
    """Return each task's share of elements in tiles, and its result above DDP's."""
    rows, lines = load("accuracy/two_bits"), []
    for task in grouped(rows, "task"):
        own, ddp = above_ddp(task)
        label = f"`{task}`" + ", accuracy" * task.startswith("images")
        gap, seeds = versus(own, ddp, "value", 1), len(by_seed(own, "value"))
        lines.append((label, own[0]["workers"], f"{100 * own[0]['in_tiles']:.0f}", gap, seeds))
    return stamped(markdown(("task", "workers", "in tiles, %", "above DDP's, %", "seeds"), lines), rows)


def times() -> str:
    """Return the step of SmolLM2 on each link, its bytes and its memory, with 4 and with 2 bits."""
    rows, lines = load("speed/two_bits"), []
    for name in ("quantized", "quantized_2bit"):
        own = grouped(rows, "strategy")[name]
        seconds = [f"{step_seconds(runs):.2f}" for _, runs in sorted(grouped(own, "rate").items())]
        sent, peak = per_step(own, "bytes_sent") / 1e6, max(row["peak_bytes"] for row in own) / 1e9
        lines.append((LABELS[name], *seconds, f"{sent:.0f}", f"{peak:.1f}"))
    links = (f"seconds at {link_name(rate)}" for rate in sorted(grouped(rows, "rate")))
    return stamped(markdown(("strategy", *links, "MB sent", "peak GB"), lines), rows)
