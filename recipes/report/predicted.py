"""What steps would take over a given link: for runs on simulated workers, whose seconds say nothing of a network."""

from __future__ import annotations

from dataclasses import dataclass

from lightning_slowmo.communication.cost_model import TRAFFIC, plan
from recipes.record import Record
from recipes.report.runs import Group


@dataclass(frozen=True)
class Network:
    """The link that is asked about.

    Attributes:
        bandwidth: of each worker's link, in bits a second.
        latency: seconds of a short message.
        step: seconds of a step of one worker alone; None: of a simulated run, what a worker's step took there.
    """

    bandwidth: float
    latency: float
    step: float | None = None

    @property
    def name(self) -> str:
        """The link in words."""
        return f"{self.bandwidth / 1e6:g} Mbit/s and {1e3 * self.latency:g} ms"

    def seconds_per_step(self, group: Group) -> float | None:
        """What the model of ``docs/how-to/compare.md`` predicts for a step that sends as much; None if it cannot."""
        record, step = group.record, self.step
        if step is None and is_simulated(record):
            step = group.average("ms_per_step") / 1e3 / record.workers
        if step is None or record.label not in TRAFFIC:
            return None
        counted = {record.label: 1e6 * group.average("mb_sent") / record.steps}
        link = self.bandwidth, self.latency, record.sync_every
        return plan(record.parameters, step, record.workers, *link, counted)[record.label]["step"]


def is_simulated(record: Record) -> bool:
    """Whether all workers were in one process, so that a step took the time of all their steps."""
    if record.settings is None:
        return "trainer=simulated" in record.overrides
    return record.settings["strategy._target_"] == "lightning_slowmo.SimulatedStrategy"
