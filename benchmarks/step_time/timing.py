"""Times one training run."""

import math
import time
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import torch
from lightning.pytorch.strategies import DDPStrategy

from benchmarks.hosts.contenders import Row, row_of
from benchmarks.hosts.network import FAST, Network, interface_bytes
from benchmarks.hosts.training import Hosts, Learner, loader_of
from benchmarks.step_time.models import MODELS
from lightning_slowmo import PRESETS

ALONE = "alone"

END_TO_END, WARM_UP_SHARE = "apmsqueeze_end_to_end", 0.15
"""The row of APMSqueeze whose timed steps start with its warm-up, and the share of them that this takes."""

LONGEST_PERIOD = 48
"""Presets with a longer period get this one."""

SHORTEST_LEAD_IN = 3
"""DDP rebuilds its buckets in the second step, and PowerSGD and APMSqueeze start to compress in the third."""


class Independent(DDPStrategy):
    """Starts the processes as DDP does, and lets them train without any communication."""

    def configure_ddp(self) -> None:
        """Leave the model unwrapped, and drop the broadcast with which Lightning looks for SIGTERM after each step."""
        module: Any = self.lightning_module
        module.trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None


def row_named(name: str, steps: int = 1) -> Row:
    """Return a row of :mod:`benchmarks.hosts.contenders`, of which at least ``steps`` steps are to be timed.

    Training alone runs none of this package's code.
    """
    if name == ALONE:
        return Row(Independent)
    if name == END_TO_END:
        window = Window.of(period := 20, steps)
        warm_up = window.warm_up + round(WARM_UP_SHARE * (window.end - window.warm_up))
        return replace(row_of("apmsqueeze", warmup=warm_up), period=period)
    period = getattr(PRESETS.get(name), "sync_every", None)
    return row_of(name, min(period, LONGEST_PERIOD)) if isinstance(period, int) and period > 1 else row_of(name)


@dataclass(frozen=True)
class Window:
    """The phases of a run, each as the number of steps at its end.

    Attributes:
        lead_in: a period with the smallest batches on a fast link, in which kernels compile and state is allocated.
        warm_up: further steps with full batches on the real link, after which the transfers in flight are typical.
        end: the timed steps, which are whole periods.
    """

    lead_in: int
    warm_up: int
    end: int

    @staticmethod
    def of(period: int, steps: int) -> Window:
        """Return the window that times at least ``steps`` steps of a strategy."""
        lead_in = max(SHORTEST_LEAD_IN, period)
        warm_up = lead_in + min(2, period)
        return Window(lead_in, warm_up, warm_up + period * math.ceil(steps / period))


@dataclass(frozen=True)
class Run:
    """The settings of one run.

    Attributes:
        model: a key of :data:`MODELS`.
        hosts: the number of workers.
        cores: the number of cores that they use. If there are enough, each has its own.
        rate: the bits per second of each host's link; None for a free link.
        row: the name of the strategy.
        steps: the fewest steps to time.
    """

    model: str
    hosts: int
    cores: int
    rate: float | None
    row: str
    steps: int


@dataclass(frozen=True)
class Timing:
    """The usage per timed step of a run, as the mean over its workers.

    Attributes:
        run: the settings.
        seconds: the wall-clock time.
        cpu_seconds: the CPU time of all threads.
        bytes_sent: the bytes that a host has sent, with protocol headers; 0 on a free link, where they are not counted.
    """

    run: Run
    seconds: float
    cpu_seconds: float
    bytes_sent: float


class TimedLearner(Learner):
    """Limits the links after the lead-in, and reads the clocks at both ends of the timed steps."""

    def __init__(self, run: Run, row: Row, window: Window, links: Network | None) -> None:
        super().__init__(MODELS[run.model].network())
        self.rate, self.plain, self.window, self.links = run.rate, row.plain, window, links
        self.readings: list[tuple[float, ...]] = []

    def read_counters(self) -> tuple[float, ...]:
        """Return the cumulative values of the measurements of a :class:`Timing`."""
        return time.perf_counter(), time.process_time(), interface_bytes()[0] if self.rate else 0

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if self.plain:
            return torch.optim.SGD(self.parameters(), 1e-2)
        return torch.optim.AdamW(self.parameters(), 3e-4, fused=True)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == self.window.lead_in:
            self._set_rate(self.rate or FAST)

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if batch_idx + 1 in (self.window.warm_up, self.window.end):
            self.readings.append(self.read_counters())
        if batch_idx + 1 == self.window.end:
            self._set_rate(FAST)  # for the average that ends the fit, and the next run's lead-in

    def _set_rate(self, rate: float) -> None:
        """Collective: change the rate of all links while no worker trains."""
        self.trainer.strategy.barrier()
        if self.links and self.rate and self.global_rank == 0:
            self.links.set_rate(rate)
        self.trainer.strategy.barrier()


def measure(run: Run, network: Network | None) -> Timing:
    """Train in new processes, and return the usage per step.

    Args:
        run: the settings.
        network: the hosts, with fast links. A free link is the loopback of the first; without any, this machine's.
    """
    return Timing(run, *usage_per_step(run, network, TimedLearner))


def usage_per_step(run: Run, network: Network | None, kind: type[TimedLearner]) -> list[float]:
    """Train a kind of learner in new processes, and return the workers' mean growth of each counter per step."""
    window = Window.of(row_named(run.row, run.steps).period, run.steps)
    seconds_per_step = 10 + 1e9 * run.hosts / (run.rate or FAST)  # far more than any model needs
    limit = 300 + window.end * seconds_per_step
    hosts = Hosts(run.hosts, network, free_link=not run.rate, own_cores=True)
    usage = hosts.run(_train, run, window, kind, limit=limit)
    return [*map(fmean, zip(*usage, strict=True))]


def _train(hosts: Hosts, rank: int, run: Run, window: Window, kind: type[TimedLearner]) -> list[float]:
    """Train as one worker, and return its usage per timed step."""
    model, row = MODELS[run.model], row_named(run.row, run.steps)
    torch.manual_seed(0)
    learner = kind(run, row, window, hosts.network)
    torch.manual_seed(1 + rank)
    sizes = [model.smallest_batch] * window.lead_in + [model.batch_size] * (window.end - window.lead_in)
    hosts.fit(learner, loader_of([model.batch(size) for size in sizes]), row, window.end)
    return [(last - first) / (window.end - window.warm_up) for first, last in zip(*learner.readings, strict=True)]
