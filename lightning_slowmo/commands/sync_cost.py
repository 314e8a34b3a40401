"""Measures what an algorithm's syncs compute on a device, for ``slowmo-plan``."""

import time
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import Any

import torch
from torch.optim import SGD, Adam, Optimizer

from lightning_slowmo.algorithms.apmsqueeze import APMSqueeze
from lightning_slowmo.communication.simulated import together
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.model import Cost
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.schedules import with_constant_period

WORKERS, LAYERS = 2, 12
"""The simulated workers, and the square matrices of their model, each of which has a bias."""

NARROW, WIDE, WIDE_ON_GPU = 64, 640, 1536
"""The widths of the models. The narrow one shows what a sync costs regardless of its size."""

PERIOD = 6
"""The longest period that is trained. A longer one would only add local steps."""

Context = Callable[[], AbstractContextManager[Any]]


def engine_for(algorithm: Algorithm, parameters: list[torch.nn.Parameter], workers: Workers) -> Engine:
    """Collective: return an engine over plain SGD, or over Adam if the algorithm needs that."""
    optimizer: Optimizer = SGD(parameters, lr=1e-3)
    try:
        return Engine(algorithm, [optimizer], workers)
    except ValueError:
        return Engine(algorithm, [Adam(parameters, lr=1e-3)], workers)


class Trial:
    """Simulated workers that train with random gradients, and have finished their warm-up.

    Attributes:
        parameters: the number of parameters.
        period: the steps in which each parameter is sent once.
        syncs: the syncs of a period.
    """

    def __init__(self, algorithm: Any, width: int, device: torch.device | str) -> None:
        algorithm = with_constant_period(algorithm, first=True)
        if isinstance(algorithm, APMSqueeze):
            algorithm = replace(algorithm, warmup_steps=1)
        exchanging = getattr(algorithm, "base", None) or algorithm  # a base exchanges far more often
        self.period = getattr(exchanging, "sync_every", 1)
        if exchanging is algorithm and self.period > PERIOD and not algorithm.overlap_steps:
            with suppress(ValueError):  # its fragments need the longer period
                algorithm, self.period = replace(algorithm, sync_every=PERIOD), PERIOD
        self._device, self._generator = torch.device(device), torch.Generator(device).manual_seed(0)
        shapes = [(width, width), (width,)] * LAYERS
        self._workers, self.parameters = Workers.simulated(WORKERS), LAYERS * width * (width + 1)
        models = [[torch.nn.Parameter(torch.zeros(shape, device=device)) for shape in shapes] for _ in self._workers]
        self._engines = together(self._workers, lambda each: engine_for(algorithm, models[each.rank], each))
        self._noise = torch.randn(2 * width**2, generator=self._generator, device=device)
        for _ in range(-(-4 // self.period) + 1):
            self.run_period()
        self.syncs = getattr(self._engines[0].runtimes[0], "fragments", 1)

    def run_period(self, around_syncs: Context = nullcontext) -> float:
        """Train for a period, and return the seconds that a worker has spent in the engine."""
        seconds = 0.0
        for _ in range(self.period):
            self._draw_gradients()
            seconds += self._timed(Engine.after_backward, around_syncs)
            for engine in self._engines:
                engine.runtimes[0].optimizer.step()
            seconds += self._timed(Engine.after_step, around_syncs)
        return seconds / WORKERS

    def _draw_gradients(self) -> None:
        parameters = [p for engine in self._engines for p in engine.runtimes[0].held_parameters()]
        starts = torch.randint(len(self._noise) // 2, [len(parameters)], generator=self._generator, device=self._device)
        for p, start in zip(parameters, starts.tolist(), strict=True):
            values = self._noise[start : start + p.numel()].view_as(p)
            p.grad = values.clone() if p.grad is None else p.grad.copy_(values)

    def _timed(self, method: Callable[[Engine], Any], context: Context) -> float:
        start = self._clock()
        with context(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # workers with random gradients drift apart
            together(self._workers, lambda each: method(self._engines[each.rank]))
        return self._clock() - start

    def _clock(self) -> float:
        torch.zeros(1, device=self._device).item()  # waits for a GPU
        return time.perf_counter()


def measure_cost(algorithm: Algorithm, device: torch.device | str) -> Cost:
    """Return the cost of an algorithm's syncs, from the fastest of three periods of a narrow and of a wide model."""
    times, sizes = [], []
    for width in (NARROW, WIDE if torch.device(device).type == "cpu" else WIDE_ON_GPU):
        trial = Trial(algorithm, width, device)
        times.append(min(trial.run_period() for _ in range(3)))
        sizes.append(trial.parameters)
    per_parameter = max(0.0, (times[1] - times[0]) / (sizes[1] - sizes[0]))
    return Cost(max(0.0, times[0] - per_parameter * sizes[0]) / trial.syncs, per_parameter)
