"""Estimated step times on a given link, for simulated runs, whose measured times include no network."""

from __future__ import annotations

from dataclasses import dataclass

from lightning_slowmo.communication.cost_model import TRAFFIC, plan
from recipes.record import Record
from recipes.report.runs import Group


@dataclass(frozen=True)
class Network:
    """A network link.

    Attributes:
        bandwidth: the bandwidth of each worker's link, in bits per second.
        latency: the latency of a short message, in seconds.
        step: the step time of a single worker, in seconds; None uses the time measured in a simulated run.
    """

    bandwidth: float
    latency: float
    step: float | None = None

    @property
    def name(self) -> str:
        """The link's description in tables and plots."""
        return f"{self.bandwidth / 1e6:g} Mbit/s and {1e3 * self.latency:g} ms"

    def seconds_per_step(self, group: Group) -> float | None:
        """Return the cost model's step time for a group's communication volume, or None if it has no estimate."""
        record, step = group.record, self.step
        if step is None and is_simulated(record):
            step = group.average("ms_per_step") / 1e3 / record.workers
        if step is None or record.label not in TRAFFIC:
            return None
        counted = {record.label: 1e6 * group.average("mb_sent") / record.steps}
        link = self.bandwidth, self.latency, record.sync_every
        return plan(record.parameters, step, record.workers, *link, counted)[record.label]["step"]


def is_simulated(record: Record) -> bool:
    """Return whether all workers ran in one process, so that the step time is the sum over the workers."""
    if record.settings is None:
        return "trainer=simulated" in record.overrides
    return record.settings["strategy._target_"] == "lightning_slowmo.SimulatedStrategy"
