"""The estimated hours, memory and disk of a table's runs, from the ``cost`` in its file.

ImageNet and WMT'16 use the step times of SlowMo's Table 2, which are 0.27 to 0.42 s and 0.5 to 1.6 s. The other tables
for GPUs assume 0.1 s per step, or 3,000 images per second if simulated. The tables for CPUs extrapolate twelve steps of
one simulated row on one slow core, without start-up and validation, and ``imagenet_scaled`` is scaled from
``cifar10_scaled``.
"""

from dataclasses import MISSING, dataclass, fields
from typing import Any, get_type_hints

from recipes.configuration.config import check_value


@dataclass(frozen=True)
class Rate:
    """What a run needs under one kind of launch.

    Attributes:
        seconds_per_step: the time of one step of all workers.
        memory_gb: the memory of each device or process.
        devices: the number of GPUs or cores that the run occupies.
    """

    seconds_per_step: float
    memory_gb: float
    devices: int = 1


@dataclass(frozen=True)
class Cost:
    """The estimates for one run of a table.

    Attributes:
        device: ``GPU`` or ``core``.
        steps: optimizer steps.
        data_gb: disk for the data and their cache, which all runs share.
        run_gb: disk for the weights and logs that a run leaves.
        simulated: the rate with all workers on one device; None if it is unknown.
        processes: the rate with the experiment's processes; None if it is unknown.
        checkpoint_gb: disk for the checkpoint of a running SLURM job.
        rows: the number of rows, if sweeps make it differ from that of the table's experiments.
    """

    device: str
    steps: int
    data_gb: float
    run_gb: float
    simulated: Rate | None = None
    processes: Rate | None = None
    checkpoint_gb: float = 0
    rows: int | None = None

    def hours(self, runs: int, rate: Rate) -> float:
        """Return the hours of some runs, summed over their devices."""
        return runs * self.steps * rate.seconds_per_step * rate.devices / 3600

    def disk_gb(self, runs: int) -> float:
        """Return the disk that the data and some finished runs take."""
        return self.data_gb + runs * self.run_gb

    def of(self, runs: int, simulated: bool | None = None) -> str:
        """Return a phrase with the hours, memory and disk of some runs.

        Args:
            runs: their number.
            simulated: whether their workers are simulated. All known launches are named if it is None, or if there is
                no estimate for that one.
        """
        asked = None if simulated is None else self.simulated if simulated else self.processes
        phrases = []
        for rate in [asked] if asked else filter(None, (self.simulated, self.processes)):
            where = "simulated, in" if rate is self.simulated else f"on {rate.devices} {self.device}s, each with"
            hours = rounded(self.hours(runs, rate))
            phrases.append(f"{hours} {self.device}-hours {where} {rate.memory_gb:g} GB of memory")
        return f"about {', or '.join(phrases)}, and {rounded(self.disk_gb(runs))} GB of disk"


def rounded(value: float) -> str:
    """Format an estimate with two significant digits.

    Example:
        >>> rounded(3723), rounded(36.4), rounded(0.0231)
        ('3,700', '36', '0.023')
    """
    return f"{float(f'{value:.2g}'):,g}"


def read_cost(values: Any) -> Cost:
    """Return the ``cost`` of a table's file.

    Raises:
        ValueError: with the key that is missing, unknown or wrong.
    """
    _check("cost", values, Cost)
    launches = [name for name in ("simulated", "processes") if values.get(name) is not None]
    if not launches:
        raise ValueError("cost needs simulated or processes.")
    for name in launches:
        _check(f"cost.{name}", values[name], Rate)
    return Cost(**values | {name: Rate(**values[name]) for name in launches})


def _check(place: str, values: Any, kind: type) -> None:
    hints = get_type_hints(kind)
    needed = [field.name for field in fields(kind) if field.default is MISSING]
    if not isinstance(values, dict) or not {*needed} <= values.keys() <= hints.keys():
        raise ValueError(f"{place} needs {', '.join(needed)}, and may have only the keys {', '.join(hints)}.")
    for name, value in values.items():
        check_value(f"{place}.{name}", value, hints[name])
