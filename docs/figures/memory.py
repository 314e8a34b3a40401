"""The tables of peak memory."""

from __future__ import annotations

from benchmarks.memory.life import PHASES
from docs.figures.tables import load, pivot


def on_gpu() -> str:
    """Return each strategy's peak over a whole run, for each kind of model."""
    rows = load("memory/peaks", device="gpu", workers=2, shrink=1)
    return pivot(rows, "`{model}`".format_map, "{all:.2f}".format_map)


def phases(device: str, shrink: str) -> str:
    """Return each strategy's peak in each phase of a run in float32, and the size of its checkpoint if it wrote one."""
    rows = load("memory/peaks", device=device, model="float32", workers=2, shrink=int(shrink))
    cells = [row | {"phase": name, "peak": row[name]} for row in rows for name in (*PHASES, "disk") if name in row]
    return pivot(cells, "{phase}".format_map, "{peak:.2f}".format_map)
