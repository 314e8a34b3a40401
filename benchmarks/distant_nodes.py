"""Measure the step time over the round-trip time and the processes per node, and compare it with ``slowmo-plan``.

    sudo python -m benchmarks.distant_nodes
    sudo python -m benchmarks.distant_nodes --hosts 2 --processes 1 4 --round-trip-ms 200 --params 2000

Each emulated host is one worker, with DDP between its processes. The model is a stack of matrices that sleeps instead
of computing, for 40 % of a step in the forward pass and for the rest in the backward pass. ``slowmo`` syncs every six
steps, as ``lean`` does at first. A step time is the median over periods, or for ``ddp`` over steps, after a warm-up.
"""

from __future__ import annotations

import argparse
import logging
import math
import tempfile
import time
import warnings
from collections.abc import Callable, Sequence
from itertools import product
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from tqdm import tqdm

from benchmarks.network import Network, enter
from benchmarks.processes import run_trainers
from lightning_slowmo import Engine, Lean, SlowMo, Workers
from lightning_slowmo.cost_model import HIDDEN, plan
from lightning_slowmo.quantities import bandwidth, count, duration

LAYERS, PERIOD = 6, 6
WARMUP, REPEATS = 2, 3
ALGORITHMS = {"slowmo": SlowMo(sync_every=PERIOD), "lean": Lean()}


class Sleeping(nn.Module):
    """Square matrices of about ``params`` elements in all, whose forward and backward pass take ``seconds``."""

    def __init__(self, params: float, seconds: float, rank: int) -> None:
        super().__init__()
        width, self.seconds = math.isqrt(int(params) // LAYERS), seconds
        self.matrices = nn.ParameterList(torch.zeros(width, width) for _ in range(LAYERS))
        self.gradient = torch.randn(width * width, generator=torch.Generator().manual_seed(rank))
        for matrix in self.matrices:
            matrix.register_hook(lambda _: time.sleep(HIDDEN["ddp"] * seconds / LAYERS))

    def forward(self) -> Tensor:
        time.sleep((1 - HIDDEN["ddp"]) * self.seconds)
        return torch.stack([matrix.view(-1) @ self.gradient for matrix in self.matrices]).sum()


def seconds_per_step(step: Callable[[], None], period: int) -> float:
    """Return the median step time over the periods that follow the warm-up."""
    times = []
    for _ in range(WARMUP + REPEATS):
        start = time.perf_counter()
        for _ in range(period):
            step()
        times.append((time.perf_counter() - start) / period)
    return median(times[WARMUP:])


def train(name: str, workers: Workers, given: argparse.Namespace) -> float:
    """Return a strategy's seconds per step."""
    module = Sleeping(given.params, given.step, dist.get_rank())
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-3)
    group = dist.group.WORLD if name == "ddp" else workers.node
    model = DistributedDataParallel(module, process_group=group, init_sync=False) if group else module
    engine = None if name == "ddp" else Engine(ALGORITHMS[name], [optimizer], workers, module, shard_syncs=True)

    def step() -> None:
        optimizer.zero_grad()
        model().backward()
        if engine:
            engine.after_backward()
        optimizer.step()
        if engine:
            engine.after_step()

    return seconds_per_step(step, PERIOD if engine else 1)


def train_all(rank: int, network: Network, processes: int, store: str, given: argparse.Namespace) -> list[float]:
    """Return the seconds per step of each strategy. The store is a file, which shortens the start on distant links."""
    enter(network.name(rank // processes))
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=network.hosts * processes)
    workers = Workers.from_world(per_node=processes, machine=rank // processes)
    seconds = [train(name, workers, given) for name in given.strategies]
    dist.barrier()
    workers.close()
    return seconds


def measure(round_trip: float, processes: int, given: argparse.Namespace) -> list[float]:
    """Return rank 0's seconds per step of each strategy, on a new network."""
    network = Network(given.hosts, given.rate, round_trip=round_trip, slow_start_after_idle=given.slow_start_after_idle)
    with network, tempfile.TemporaryDirectory() as folder:
        job, environment = (network, processes, f"{folder}/store", given), {"GLOO_SOCKET_IFNAME": "eth0"}
        return run_trainers(given.hosts * processes, train_all, *job, environment=environment, limit=1800)[0]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per round-trip time, number of processes and strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--hosts", type=int, default=4, help="number of hosts, with one worker each")
    add("--processes", nargs="+", type=int, default=[1], help="processes per host")
    add("--round-trip-ms", dest="round_trips", nargs="+", type=duration, default=[0.001, 0.05, 0.2])
    add("--rate", type=bandwidth, default=1e9, help="bandwidth of each link, such as 100mbit")
    add("--params", type=count, default=2e6, help="number of parameters")
    add("--step-ms", dest="step", type=duration, default=0.3, help="time of a step without communication")
    add("--strategies", nargs="+", choices=["ddp", *ALGORITHMS], default=["ddp", *ALGORITHMS])
    add("--slow-start-after-idle", type=int, choices=[0, 1], default=1, help="the hosts' TCP setting of that name")
    given = parser.parse_args(arguments)
    print("| round trip, ms | processes | strategy | ms per step | planned ÷ measured |\n|---:|---:|---|---:|---:|")
    for round_trip, processes in tqdm([*product(given.round_trips, given.processes)], disable=None):
        planned = plan(given.params, given.step, given.hosts, given.rate, round_trip, PERIOD, at_first=True)
        for name, seconds in zip(given.strategies, measure(round_trip, processes, given), strict=True):
            ratio = planned[name]["step"] / seconds
            tqdm.write(f"| {1e3 * round_trip:g} | {processes} | `{name}` | {1e3 * seconds:.0f} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
