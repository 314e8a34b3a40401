"""Measures the links between workers, for ``slowmo-plan --measure`` and ``slowmo-check``."""

import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.model import EXCHANGES

FEWEST, MOST = 2**14, 2**22
"""The range of the number of elements in the all-reduce that measures the bandwidth."""

LONG_ENOUGH = 0.25
"""The seconds of transfer from which that all-reduce is not enlarged any more, so that a slow link takes no minutes."""


class Link(NamedTuple):
    """The bandwidth of a worker in bits per second, and the round-trip time in seconds."""

    bandwidth: float
    latency: float


def slowest_time(workers: Workers, function: Callable[[], Any], device: torch.device | str, calls: int = 5) -> float:
    """Collective: return the median over some calls of the slowest process's seconds, including a GPU's kernels."""
    times = []
    for _ in range(calls):
        start = time.perf_counter()
        function()
        torch.zeros(1, device=device).item()  # waits for a GPU
        times.append(float(wait_for(workers.gather_numbers(torch.tensor([time.perf_counter() - start]))).max()))
    return median(times)


def measure_link(workers: Workers, device: torch.device | str, background: bool = False) -> Link:
    """Collective: time the collectives of a device's tensors between at least two workers.

    Args:
        workers: the workers.
        device: the device.
        background: whether to take the path of transfers that overlap with training. That is gloo over TCP, also where
            blocking collectives use NCCL.
    """

    def run(collective: Callable[[Tensor], Callable[[], Tensor]], x: Tensor) -> None:
        with workers.in_background(background):
            wait = collective(x)
        wait()

    def seconds(collective: Callable[[Tensor], Callable[[], Tensor]], length: int, calls: int = 5) -> float:
        return slowest_time(workers, partial(run, collective, torch.zeros(length, device=device)), device, calls)

    latency, empty, length = seconds(workers.all_gather, 1), seconds(workers.mean, 1), FEWEST
    while length < MOST and seconds(workers.mean, length, calls=1) < empty + LONG_ENOUGH:
        length *= 4
    full = seconds(workers.mean, length)
    _, payloads = EXCHANGES["all-reduce"](workers.size)
    return Link(32 * length * payloads / (full - empty if full > empty else full), latency)
