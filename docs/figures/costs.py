"""The table of the estimated costs in ``conf/table``."""

from __future__ import annotations

from docs.figures.tables import markdown
from recipes.configuration._cost import rounded
from recipes.configuration.tables import TABLES


def on_gpus() -> str:
    """Return a line for each launch of each table that needs GPUs."""
    lines = []
    for name, table in TABLES.items():
        cost = table.cost
        if cost is None or cost.device != "GPU":
            continue
        runs = (cost.rows or len(table.experiments)) * len(table.seeds)
        for label, rate in ((f"`{name}`, simulated", cost.simulated), (f"`{name}`", cost.processes)):
            if rate is not None:
                time = f"{cost.steps:,}", f"{rate.seconds_per_step:g}", rounded(cost.hours(runs, rate))
                sizes = map(rounded, (rate.memory_gb, cost.data_gb, cost.run_gb, cost.checkpoint_gb))
                lines.append((label, f"{runs} × {rate.devices}", *time, *sizes))
    time_headings = "steps per run", "seconds per step", "GPU-hours in all"
    size_headings = "GB per GPU", "GB of data", "GB of weights per run", "GB of a running job's checkpoint"
    return markdown(("table", "runs × GPUs", *time_headings, *size_headings), lines)


def on_one_gpu(name: str, rates: str) -> str:
    """Return a sentence with the cost of simulating a table, and of tuning it first with a number of rates."""
    table = TABLES[name]
    rows = len(table.experiments)
    tuning = rounded(table.cost.hours(rows * int(rates), table.cost.simulated))
    return (
        f"The {rows * len(table.seeds)} runs take {table.cost.of(rows * len(table.seeds), simulated=True)}. Tuning "
        f"takes about {tuning} GPU-hours more, and longer where the best rate is at the edge of the grid."
    )
