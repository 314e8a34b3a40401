"""The estimated costs in ``conf/table``."""

from recipes.configuration.cost import rounded
from recipes.configuration.tables import TABLES


def on_one_gpu(name: str, rates: str) -> str:
    """Return a sentence with the cost of simulating a table, and of tuning it first with a number of rates."""
    table = TABLES[name]
    rows = len(table.experiments)
    tuning = rounded(table.cost.hours(rows * int(rates), table.cost.simulated))
    return (
        f"The {rows * len(table.seeds)} runs take {table.cost.of(rows * len(table.seeds), simulated=True)}. Tuning "
        f"takes about {tuning} GPU-hours more, and longer where the best rate is at the edge of the grid."
    )
