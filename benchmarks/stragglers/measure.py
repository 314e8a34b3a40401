"""Trains on emulated hosts, and measures the time under random stalls, or the bytes that leave a host."""

import time
from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from tqdm import tqdm

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import Network, interface_bytes
from benchmarks.hosts.training import Hosts, Learner, loader_of
from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.plan import written

RATE = 1e9
"""The links' bits per second."""

BEFORE, AFTER = 24, 36
"""The steps before and after those that count. No worker finishes training while another one is still measured."""

STEP_SECONDS, STALL_FACTOR, STALL_PROBABILITY = 0.2, 6, 0.02


def draw_sleeps(steps: int, workers: int, seed: int) -> np.ndarray:
    """Return the seconds of each step, in a column for each worker."""
    stalled = np.random.default_rng(seed).random((steps, workers)) < STALL_PROBABILITY
    return STEP_SECONDS * np.where(stalled, STALL_FACTOR, 1)


class Sleeper(Learner):
    """A classifier whose steps sleep, and which reads the clock and its interface before and after those steps."""

    def __init__(self, width: int, sleeps: np.ndarray) -> None:
        super().__init__(nn.Sequential(nn.Linear(784, width), nn.Tanh(), nn.Linear(width, 10)))
        self.sleeps = sleeps
        self.marks: list[tuple[float, int]] = []

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        step = batch_idx - BEFORE
        if step in (0, len(self.sleeps)):
            self.marks.append((time.perf_counter(), interface_bytes()[0]))
        if 0 <= step < len(self.sleeps):
            time.sleep(self.sleeps[step])
        return super().training_step(batch, batch_idx)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.01)


def train(hosts: Hosts, rank: int, names: Sequence[str], width: int, sleeps: np.ndarray) -> list[tuple[float, int]]:
    """Return for each strategy the seconds that this worker has needed, and the bytes that its host has sent."""
    found, steps = [], BEFORE + len(sleeps) + AFTER
    for name in tqdm(names, desc=f"{hosts.count} hosts", unit="run", disable=bool(rank) or None):
        torch.manual_seed(rank)
        inputs = torch.randn(steps, 4, 784)
        row = Row(lambda: "ddp") if name == "ddp" else Row(partial(SlowMoStrategy, written(name)))
        module = Sleeper(width, sleeps[:, rank])
        hosts.fit(module, loader_of([(x, x[:, :10].argmax(1)) for x in inputs]), row, steps)
        (start, sent_before), (end, sent) = module.marks
        found.append((end - start, sent - sent_before))
    return found


def _run(names: Sequence[str], width: int, sleeps: np.ndarray) -> np.ndarray:
    """Return the seconds and the bytes, by worker and strategy."""
    workers = sleeps.shape[1]
    with Network(workers, RATE) as network:
        return np.array(Hosts(workers, network).run(train, names, width, sleeps, limit=600 * len(names)))


def time_under_stalls(names: Sequence[str], workers: int, steps: int, seed: int) -> dict[str, float]:
    """Return the workers' mean time over their mean sleep, with a model so small that only waiting counts."""
    sleeps = draw_sleeps(steps, workers, seed)
    seconds = _run(names, 2, sleeps)[:, :, 0].mean(0)
    return dict(zip(names, (seconds / sleeps.sum(0).mean()).tolist(), strict=True))


def bytes_per_step(names: Sequence[str], workers: int, steps: int) -> dict[str, float]:
    """Return the bytes per step that leave the last host, headers included, with 100,000 parameters."""
    sent = _run(names, 128, np.zeros((steps, workers)))[-1, :, 1]
    return dict(zip(names, (sent / steps).tolist(), strict=True))
