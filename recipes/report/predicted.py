"""Estimated step times on a given link, for simulated runs, whose measured times include no network."""

from dataclasses import dataclass
from functools import cache, partial
from typing import Literal

from lightning_slowmo.costs.model import TRAFFIC, costs_on, plan, seconds
from recipes.report.runs import PAYLOAD, Group, Run
from recipes.storage.record import Record


@dataclass(frozen=True)
class Network:
    """A network link.

    Attributes:
        bandwidth: the bandwidth of each worker's link, in bits per second.
        latency: the latency of a short message, in seconds.
        step: the step time of a single worker without syncs, in seconds, to which their computation is added. None uses
            the time measured in a simulated run, which contains it.
    """

    bandwidth: float
    latency: float
    step: float | None = None

    @property
    def name(self) -> str:
        """The link's description in tables and plots."""
        return f"{self.bandwidth / 1e6:g} Mbit/s and {1e3 * self.latency:g} ms"

    @property
    def _link(self) -> tuple[float, float]:
        return self.bandwidth, self.latency

    def seconds_per_step(self, group: Group, megabytes: float | None = None) -> float | None:
        """Return the cost model's step time, or None if it has no estimate.

        Args:
            group: the runs.
            megabytes: the payload of a step; None for the group's average.
        """
        record, step = group.record, self.step
        if step is None and is_simulated(record):
            step = group.average("ms_per_step") / 1e3 / record.workers
        if step is None or not (record.steps and record.parameters):
            return None
        if megabytes is None:
            megabytes = (group.average("mb_sent") if group.payload_mb is None else group.payload_mb) / record.steps
        if exchange := own_exchange(record):
            return seconds(step, 1e6 * megabytes, *exchange, record.parameters, record.workers, *self._link)
        if record.label not in TRAFFIC:
            return None
        link = *self._link, record.sync_every
        costs = None if self.step is None else costs_on(device_of(record), record.parameters, step=step)
        rows = plan(record.parameters, step, record.workers, *link, {record.label: 1e6 * megabytes}, costs=costs)
        return rows[record.label]["step"]

    def elapsed(self, group: Group, run: Run) -> dict[int, float]:
        """Return a run's estimated training time at each logged step; empty if there is no estimate.

        The rate of the payload may change, as after a warm-up, so each interval between validations has its own.
        """
        if (average := self.seconds_per_step(group)) is None:
            return {}
        per_step = cache(partial(self.seconds_per_step, group))  # most intervals have the same rate
        found, start, sent, total = {}, -1, 0.0, 0.0
        for step, row in sorted(run.history.items()):
            if PAYLOAD in row:
                total += (step - start) * (per_step((row[PAYLOAD] - sent) / (step - start)) or 0)
                start, sent = step, row[PAYLOAD]
            found[step] = total + (step - start) * average
        return found


def own_exchange(record: Record) -> tuple[float, float, float] | None:
    """Return the messages, period and overlap of the user's own method; None for a preset, or if they are unknown."""
    if record.label in TRAFFIC and not any(key.startswith("strategy.") for key in record.code or ()):
        return None
    messages, period, overlap = record.messages_per_sync, record.steps_per_sync, record.overlap_steps
    return None if messages is None or period is None or overlap is None else (messages, period, overlap)


def device_of(record: Record) -> Literal["cpu", "gpu"]:
    """Return the kind of device for which a run's syncs are estimated: a GPU, unless it has asked for a CPU."""
    return "cpu" if (record.settings or {}).get("trainer.accelerator") == "cpu" else "gpu"


def is_simulated(record: Record) -> bool:
    """Return whether all workers ran in one process, so that the step time is the sum over the workers."""
    if record.settings is None:
        return "trainer=simulated" in record.overrides
    return record.settings.get("strategy._target_") == "lightning_slowmo.SimulatedStrategy"
