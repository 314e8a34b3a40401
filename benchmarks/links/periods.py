"""The step times of timed fine-tunes, for the benchmark's table and the manual's. It does not import transformers."""

from collections.abc import Iterable
from statistics import fmean

from benchmarks.result_rows import Row


def step_seconds_by_period(rows: Iterable[Row]) -> list[float]:
    """Return the mean step time of each period of some runs. Their median ignores a rare slow step of the machine.

    Example:
        >>> step_seconds_by_period([{"period": 2, "step_seconds": [1.0, 2.0, 1.0, 3.0]}])
        [1.5, 2.0]
    """
    means = []
    for row in rows:
        seconds, period = row["step_seconds"], row["period"]
        means += [fmean(seconds[start : start + period]) for start in range(0, len(seconds), period)]
    return means
