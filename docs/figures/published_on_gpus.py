"""The planner's estimates beside the step times that others have measured on GPUs.

SlowMo's Table 2 is left out, because its compute time would have to be inferred from the step times that are to be
estimated.
"""

import json
from statistics import median

from benchmarks.result_rows import Row, grouped
from docs.figures import tables
from lightning_slowmo.costs.model import costs_on, plan


def sources() -> list[Row]:
    """Return each source, with its credit, its assumptions and its rows."""
    return json.loads((tables.RESULTS / "speed/published_on_gpus.json").read_text(encoding="utf-8"))


def ratio(source: Row, row: Row) -> float:
    """Return the step time that ``slowmo-plan`` estimates for a row, divided by the measured one."""
    params, step, latency = source["params"], source["step_ms"] / 1e3, source["rtt_ms"] / 1e3
    estimates = plan(
        params, step, row["workers"], 1e6 * row["mbit"], latency, row["period"], costs=costs_on("gpu", params)
    )
    return 1e3 * estimates[row["preset"]]["step"] / row["measured_ms"]


def table() -> str:
    """Return the range of the ratios for each source and preset."""
    lines = []
    for source in sources():
        for preset, rows in grouped(source["rows"], "preset").items():
            lines.append(_line(source, f"`{preset}`", rows))
            if nominal := source.get("nominal_mbit"):
                at_nominal_rate = [row | {"mbit": nominal} for row in rows]
                lines.append(_line(source, f"`{preset}`, given the nominal rate", at_nominal_rate))
    return tables.markdown(("source", "planned as", "runs", "lowest", "median", "highest"), lines, labels=2)


def _line(source: Row, label: str, rows: list[Row]) -> list[object]:
    ratios = [ratio(source, row) for row in rows]
    return [source["name"], label, len(rows), *(f"{statistic(ratios):.2f}" for statistic in (min, median, max))]


def credits() -> str:
    """Return a list of the sources."""
    return "\n".join(map("* [{credit}]({url})".format_map, sources()))
