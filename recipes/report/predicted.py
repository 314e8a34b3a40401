"""Estimated step times on a given link, for simulated runs, whose measured times include no network."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from math import inf
from statistics import median
from typing import Literal

from lightning_slowmo.costs.model import TRAFFIC, costs_on, plan, seconds
from recipes.report.runs import PAYLOAD, Group, Run, compressor_of_all_reduce
from recipes.storage.record import Record

_OF_A_STEP = ("model.", "data.", "trainer.precision", "trainer.accumulate_grad_batches", "trainer.accelerator")
"""Prefixes of the settings that define the model and the batch."""

_SAME_STEP = ("data.dirichlet", "data.held_out", "data.test_", "model.label_smoothing", "model.decay_norms")
"""Prefixes of the recipes' settings among those that change neither."""


@dataclass(frozen=True)
class Network:
    """A network link.

    Attributes:
        bandwidth: the bandwidth of each worker's link, in bits per second.
        latency: the latency of a short message, in seconds.
        step: the step time of a single worker without syncs, in seconds, to which their computation is added. None uses
            the time measured in simulated runs.
        measured: the step time that a simulated row shares with others, see :meth:`with_shared_steps`.
    """

    bandwidth: float
    latency: float
    step: float | None = None
    measured: Mapping[Group, float] = field(default_factory=dict, repr=False, compare=False)

    def with_shared_steps(self, groups: Iterable[Group]) -> Network:
        """Return the link with one step time for all simulated rows that have the same model and batch.

        Their measured times differ by noise, which would rank them. The fastest row's has the least of the noise, and
        of the syncs' computation.
        """
        kinds = {group: _kind_of_step(group) for group in groups if is_simulated(group.record)}
        fastest: dict[str, float] = {}
        for group, kind in kinds.items():
            fastest[kind] = min(fastest.get(kind, inf), _measured_step(group))
        return replace(self, measured={group: fastest[kind] for group, kind in kinds.items()})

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
            step = self.measured.get(group) or _measured_step(group)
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


def _measured_step(group: Group) -> float:
    """Return the seconds per step of one simulated worker: the median over the seeds."""
    return median(run.record.ms_per_step / 1e3 / run.record.workers for run in group.runs)


def _kind_of_step(group: Group) -> str:
    """Return a text that is equal for rows with the same model, batch and device."""
    record, settings = group.record, group.settings
    own = {key: settings[key] for key in settings if key.startswith(_OF_A_STEP) and not key.startswith(_SAME_STEP)}
    return json.dumps(
        [record.data, record.model, record.parameters, record.workers, record.device, own], sort_keys=True
    )


def own_exchange(record: Record) -> tuple[float, float, float] | None:
    """Return the messages, period and overlap of the user's own method; None for a preset, or if they are unknown."""
    is_own = any(key.startswith("strategy.") for key in record.code or ()) or compressor_of_all_reduce(record)
    if record.label in TRAFFIC and not is_own:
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
