"""The tables of ``benchmarks.links.sharded_links``."""

from collections import defaultdict
from statistics import median

from benchmarks.result_rows import Row, grouped
from docs.figures.tables import load, markdown, mean, stamped, versus

HYBRID = "hybrid sharding"
LABELS = {
    "FSDP2": "FSDP2 over all processes",
    "FSDP2, bf16 reduction": "… with bf16 reduction",
    "QSDP": "… with QSDP, 8 bits",
    HYBRID: "exact HSDP",
    f"{HYBRID}, bf16 reduction": "… with bf16 reduction",
    "quantized_fsdp": "`quantized_fsdp`",
    "lean_fsdp": "`lean_fsdp`",
}


def table() -> str:
    """Return the bytes, the step time, the memory and the loss of each way to shard."""
    files = [_of_last_machine(load("speed/sharding", task="time")), _of_last_machine(load("memory/sharding"))]
    files.append(load("accuracy/sharding", task="loss"))
    times, peaks, losses = (defaultdict(list, grouped(rows, "strategy")) for rows in files)
    lines = [
        (
            label,
            _median(times[name], "sent_bytes", 1e6, 2),
            _median(times[name], "seconds", 1, 2),
            _median(peaks[name], "peak_bytes", 1e6, 0),
            mean(losses[name], "loss", 3),
            versus(losses[name], losses[HYBRID], "loss", 3),
        )
        for name, label in LABELS.items()
    ]
    headings = "strategy", "MB per step and node", "seconds per step", "peak MB per process", "loss", "vs. HSDP"
    return stamped(markdown(headings, lines), [row for rows in files for row in rows])


def _median(rows: list[Row], column: str, unit: float, digits: int) -> str:
    return f"{median(row[column] for row in rows) / unit:.{digits}f}" if rows else ""


def _of_last_machine(rows: list[Row]) -> list[Row]:
    return [row for row in rows if row["machine"] == rows[-1]["machine"]]
