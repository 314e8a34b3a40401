"""Measure the step time over the round-trip time and the processes per node, and compare it with ``slowmo-plan``.

    sudo python -m benchmarks.links.distant_nodes
    sudo python -m benchmarks.links.distant_nodes --hosts 2 --processes 1 4 --round-trip-ms 200 --params 2000

Each emulated host is one worker, with DDP between its processes. The model is a stack of matrices that sleeps instead
of computing, for 40 % of a step in the forward pass and for the rest in the backward pass. ``slowmo`` syncs every six
steps, as ``lean`` does at first. A step time is the median over periods, or for ``ddp`` over steps, after a warm-up.
"""

import argparse
import math
import time
from collections.abc import Sequence
from functools import partial
from itertools import pairwise, product
from statistics import median

import lightning as L
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from tqdm import tqdm

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import Network, running
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.hosts.usage import Recorder
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import Lean, SlowMo, SlowMoStrategy
from lightning_slowmo.costs.model import HIDDEN, plan
from lightning_slowmo.costs.quantities import bandwidth, count, duration

LAYERS, PERIOD = 6, 6
WARMUP, REPEATS = 2, 3
ALGORITHMS = {"slowmo": SlowMo(sync_every=PERIOD), "lean": Lean()}


class Sleeping(L.LightningModule):
    """Square matrices of about ``params`` elements in all, whose forward and backward pass take ``seconds``."""

    def __init__(self, params: float, seconds: float, rank: int) -> None:
        super().__init__()
        width, self.seconds = math.isqrt(int(params) // LAYERS), seconds
        self.matrices = nn.ParameterList(torch.zeros(width, width) for _ in range(LAYERS))
        self.gradient = torch.randn(width * width, generator=torch.Generator().manual_seed(rank))
        for matrix in self.matrices:
            matrix.register_hook(lambda _: time.sleep(HIDDEN["ddp"] * seconds / LAYERS))

    def training_step(self, batch: int) -> Tensor:
        time.sleep((1 - HIDDEN["ddp"]) * self.seconds)
        return torch.stack([matrix.view(-1) @ self.gradient for matrix in self.matrices]).sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def row_of(name: str) -> Row:
    """Return a strategy's row, in which each host is one worker."""
    if name == "ddp":
        return Row(DDPStrategy)
    return Row(partial(SlowMoStrategy, ALGORITHMS[name], processes_per_worker="all"), PERIOD)


def train(hosts: Hosts, rank: int, store: str, given: argparse.Namespace) -> list[float]:
    """Return the seconds per step of each strategy. The store is a file, which shortens the start on distant links."""
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=hosts.count * hosts.processes)
    seconds = []
    for row in map(row_of, given.strategies):
        recorder, warm_up = Recorder(), WARMUP * row.period
        steps = warm_up + REPEATS * row.period + 1  # the last step ends the fit, and is not timed
        hosts.fit(Sleeping(given.params, given.step, rank), loader_of(range(steps)), row, steps, [recorder])
        ends = [mark.seconds for mark in recorder.marks[warm_up - 1 : -1 : row.period]]
        seconds.append(median(later - earlier for earlier, later in pairwise(ends)) / row.period)
    return seconds


def measure(round_trip: float, processes: int, given: argparse.Namespace) -> list[float]:
    """Return rank 0's seconds per step of each strategy, on a new network."""
    network = Network(given.hosts, given.rate, round_trip=round_trip, slow_start_after_idle=given.slow_start_after_idle)
    with running(network) as folder:
        return Hosts(given.hosts, network, processes).run(train, f"{folder}/store", given, limit=1800)[0]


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
    add_out_argument(parser, "distant_nodes")
    given = parser.parse_args(arguments)
    setup = {"hosts": given.hosts, "parameters": given.params, "rate": given.rate}
    with printed_table(["strategy"], ["round trip, ms", "processes", "ms per step", "planned ÷ measured"]) as print_row:
        for round_trip, processes in tqdm([*product(given.round_trips, given.processes)], leave=False, disable=None):
            planned = plan(given.params, given.step, given.hosts, given.rate, round_trip, PERIOD, at_first=True)
            for name, seconds in zip(given.strategies, measure(round_trip, processes, given), strict=True):
                ratio = planned[name]["step"] / seconds
                run = {"strategy": name, **setup, "processes": processes, "round_trip": round_trip}
                append_row(given.out, run | {"seconds": seconds, "planned_ratio": ratio})
                print_row(name, f"{1e3 * round_trip:g}", processes, f"{1e3 * seconds:.0f}", f"{ratio:.2f}")


if __name__ == "__main__":
    main()
