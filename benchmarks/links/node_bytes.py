"""Count the bytes that leave a node of several processes, at its network interface and in the package's report.

    sudo python -m benchmarks.links.node_bytes --processes 1 2 4

Two emulated hosts train a network of a million parameters, the presets with ``processes_per_worker="all"``. The
counts are of a whole fit of 48 steps, with its initial broadcast and its final average.
"""

import argparse
from collections.abc import Sequence
from math import isnan, nan

import torch
from lightning.pytorch.demos.boring_classes import BoringModel

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import FAST, Network, interface_bytes
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import SlowMoStrategy

HOSTS, STEPS = 2, 48

OF_DDP = "ddp", "quantized"
"""The strategies that need no setting for nodes of several processes."""


def train(hosts: Hosts, rank: int, strategies: Sequence[str]) -> list[tuple[int, int]]:
    """Return for each strategy the bytes that this process's host has sent, and those that the package reports."""
    counts = []
    for name in strategies:
        torch.manual_seed(rank)
        module, before = BoringModel(), interface_bytes()[0]
        module.layer = torch.nn.Sequential(torch.nn.Linear(32, 1024), torch.nn.Linear(1024, 1024))
        row = Row(lambda name=name: name if name in OF_DDP else SlowMoStrategy(name, processes_per_worker="all"))
        strategy = hosts.fit(module, loader_of(torch.randn(STEPS, 1, 32)), row, STEPS).strategy
        strategy.barrier()
        counts.append((interface_bytes()[0] - before, nan if name == "ddp" else strategy.report.bytes_sent))
    return counts


def measure(processes: int, strategies: Sequence[str]) -> list[tuple[float, float]]:
    """Return for each strategy a host's bytes by its interface and by the report, averaged over the hosts."""
    with Network(HOSTS, FAST) as network:
        ranks = Hosts(HOSTS, network, processes).run(train, strategies, limit=600)
    by_strategy = zip(*ranks[::processes], strict=True)
    return [
        (sum(sent for sent, _ in rows) / HOSTS, sum(reported for _, reported in rows) / HOSTS) for rows in by_strategy
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per number of processes and strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", nargs="+", type=int, default=[1, 2, 4], help="processes per node")
    parser.add_argument("--strategies", nargs="+", default=[*OF_DDP, "slowmo", "lean"])
    add_out_argument(parser, "node_bytes")
    given = parser.parse_args(arguments)
    with printed_table(["strategy"], ["processes per node", "interface, MB", "reported, MB"]) as print_row:
        for processes in given.processes:
            for name, (sent, reported) in zip(given.strategies, measure(processes, given.strategies), strict=True):
                counts = {"interface_mb": sent / 1e6, "reported_mb": None if isnan(reported) else reported / 1e6}
                append_row(given.out, {"strategy": name, "processes": processes, **counts})
                print_row(name, processes, f"{sent / 1e6:.2f}", "" if isnan(reported) else f"{reported / 1e6:.2f}")


if __name__ == "__main__":
    main()
