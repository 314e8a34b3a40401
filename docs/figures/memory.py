"""The tables of peak memory."""

from docs.figures.tables import load, pivot


def on_gpu() -> str:
    """Return each strategy's peak over a whole run, for each kind of model."""
    rows = load("memory/peaks", device="gpu", workers=2, shrink=1)
    rows = [row | {"machine": None} for row in rows]  # the sizes of an emulated GPU's tensors depend on none
    return pivot(rows, "`{model}`".format_map, "{all:.2f}".format_map)
