"""Trains one run with the Trainer, with a process on each emulated host."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import nn
from tqdm import tqdm

from benchmarks.accuracy.stacked import rate_at
from benchmarks.hosts import images
from benchmarks.hosts.network import FAST, Network
from benchmarks.hosts.training import Hosts, Learner, loader_of
from benchmarks.hosts.usage import Mark, Recorder, per_step
from benchmarks.trade_off.methods import METHODS
from benchmarks.trade_off.tasks import HELD_OUT, Setup, Task


@dataclass(frozen=True)
class Run:
    """The settings of one run. The learning-rate schedule spans its ``batches``, which each worker trains on."""

    method: str
    variant: str
    lr: float
    batches: int
    seed: int
    held_out: bool = False


class ScheduledLearner(Learner):
    """Trains a classifier with Adam, a warm-up and a cosine decay."""

    def __init__(self, network: nn.Module, lr: float, steps: int) -> None:
        super().__init__(network)
        self.lr, self.steps = lr, steps

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), self.lr, fused=True)
        factor = partial(rate_at, steps=self.steps, warmup=self.steps // 20)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


@dataclass(frozen=True)
class Testbed:
    """A task on a network of hosts.

    Attributes:
        task: the model and its metric.
        network: the hosts.
        data: the folder into which the task has saved its data.
        setup: the settings of all runs.
        test_samples: the number of samples per evaluation.
        cache: the JSON file with the metrics of the finished runs.
    """

    task: Task
    network: Network
    data: Path
    setup: Setup
    test_samples: int
    cache: Path

    def metric(self, run: Run) -> float:
        """Return the final metric of a run, and train it unless it is cached. It does not depend on the link."""
        setup = f"{self.task}, {self.network.hosts} hosts, batch {self.setup.batch}, {self.test_samples} test samples"
        cached = json.loads(self.cache.read_text()) if self.cache.exists() else {}
        metrics = cached.setdefault(setup, {})
        if repr(run) not in metrics:
            metrics[repr(run)] = fmean(score for _, scores in self._train(run, FAST) for score in scores)
            self.cache.write_text(json.dumps(cached, indent=1))
            tqdm.write(f"{self.task.name}, {run}: {metrics[repr(run)]:.{self.task.measure.digits}f}")
        return metrics[repr(run)]

    def usage(self, run: Run, rate: float, cycles: int) -> Mark:
        """Return the seconds and bytes per batch on links of this rate, over some cycles that follow the first."""
        method = METHODS[run.method]
        period = method.variants[run.variant].period * method.accumulate
        cycle = period * math.ceil(self.setup.cycle / period)
        results = replace(self, test_samples=1)._train(replace(run, batches=(1 + cycles) * cycle), rate)
        return per_step([marks for marks, _ in results], cycle)

    def _train(self, run: Run, rate: float) -> list[tuple[list[Mark], list[float]]]:
        self.network.set_rate(rate)
        hosts = Hosts(self.network.hosts, self.network, own_cores=True)
        return hosts.run(self._train_on_host, run, limit=120 + 10 * run.batches)

    def _train_on_host(self, hosts: Hosts, rank: int, run: Run) -> tuple[list[Mark], list[float]]:
        """Return this worker's usage, and the final model's metric on each of this worker's test samples."""
        method, recorder = METHODS[run.method], Recorder()
        row, steps = method.variants[run.variant], math.ceil(run.batches / method.accumulate)
        data = self.data / HELD_OUT if run.held_out else self.data
        learner = ScheduledLearner(self.task.network(run.seed), run.lr, steps)
        loader = loader_of(images.Batches(data, rank, hosts.count, self.setup.batch, run.seed))
        hosts.fit(learner, loader, row, steps, [recorder], accumulate_grad_batches=method.accumulate)
        network, scores = learner.network.eval(), []
        with torch.no_grad():
            for inputs, labels in images.TestShare(data, rank, hosts.count, max(hosts.count, self.test_samples)):
                scores += self.task.scores(network(inputs), labels).tolist()
        return recorder.marks, scores
