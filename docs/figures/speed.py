"""The tables of time and bytes."""

from statistics import median

from benchmarks.result_rows import Row, grouped
from benchmarks.step_time import estimates
from benchmarks.step_time.report import timings_of
from benchmarks.step_time.timing import ALONE
from docs.figures.tables import load, pivot

STEP_TIMES = "speed/step_time", "speed/choice", "speed/quantized", "papers/step_time"


def seconds_by_strategy(rows: list[Row]) -> dict[str, float]:
    """Return the median step time of each strategy."""
    return {name: median(row["seconds"] for row in own) for name, own in grouped(rows, "strategy").items()}


def planner_errors() -> list[float]:
    """Return today's estimates over the measured step times. A free link counts as 10 Gbit/s."""
    ratios = []
    for file in STEP_TIMES:
        for rows in grouped(load(file), "machine", "model", "hosts", "rate").values():
            seconds = seconds_by_strategy(rows)
            for run in {timing.run for timing in timings_of(rows)}:
                if planned := estimates.estimate(run, seconds[ALONE]):
                    ratios.append(planned / seconds[run.row])
    return ratios


def distant_nodes() -> str:
    """Return each strategy's step time over the round-trip time, with the ratio of ``slowmo-plan``'s estimate to it."""
    return pivot(
        load("speed/distant_nodes", hosts=4, processes=1, parameters=2e6, rate=1e9),
        heading=lambda row: f"{1e3 * row['round_trip']:g} ms apart",
        cell=lambda row: f"{1e3 * row['seconds']:.0f} ({row['planned_ratio']:.2f})",
    )
