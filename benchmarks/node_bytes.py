"""Count the bytes that leave a node of several processes, at its network interface and in the package's report.

    sudo python -m benchmarks.node_bytes --processes 1 2 4

Two emulated hosts train a network of a million parameters with ``processes_per_worker="all"``. The counts are of a
whole fit of 48 steps, with its initial broadcast and its final average.
"""

from __future__ import annotations

import argparse
import logging
import os
import warnings
from collections.abc import Sequence

from benchmarks.network import Network, enter, interface_bytes
from benchmarks.processes import run_trainers

HOSTS, STEPS = 2, 48


def train(rank: int, hosts: Sequence[str], processes: int, strategies: Sequence[str]) -> list[tuple[int, int]]:
    """Return for each strategy the bytes that this process's host has sent, and those that the package reports."""
    enter(hosts[rank // processes])
    os.environ |= {"GROUP_RANK": str(rank // processes), "LOCAL_RANK": str(rank % processes)}
    import lightning as L
    import torch
    from lightning.pytorch.demos.boring_classes import BoringModel

    from lightning_slowmo import SlowMoStrategy

    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    counts, quiet = [], {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    for name in strategies:
        torch.manual_seed(rank)
        module, before = BoringModel(), interface_bytes()[0]
        module.layer = torch.nn.Sequential(torch.nn.Linear(32, 1024), torch.nn.Linear(1024, 1024))
        strategy = SlowMoStrategy(name, processes_per_worker="all")
        trainer = L.Trainer(
            accelerator="cpu",
            strategy=strategy,
            devices=processes,
            num_nodes=HOSTS,
            max_steps=STEPS,
            limit_val_batches=0,
            enable_model_summary=False,
            **quiet,
        )
        trainer.fit(module)
        strategy.barrier()
        counts.append((interface_bytes()[0] - before, strategy.report.bytes_sent))
    return counts


def measure(processes: int, strategies: Sequence[str]) -> list[tuple[float, float]]:
    """Return for each strategy a host's bytes by its interface and by the report, averaged over the hosts."""
    with Network(HOSTS, rate=1e10) as network:
        environment = {
            "MASTER_ADDR": network.address(0),
            "GLOO_SOCKET_IFNAME": "eth0",
            "LOCAL_WORLD_SIZE": str(processes),
        }
        hosts = [network.name(host) for host in range(HOSTS)]
        ranks = run_trainers(HOSTS * processes, train, hosts, processes, strategies, environment=environment, limit=600)
    by_strategy = zip(*ranks[::processes], strict=True)
    return [
        (sum(sent for sent, _ in rows) / HOSTS, sum(reported for _, reported in rows) / HOSTS) for rows in by_strategy
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per number of processes and strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", nargs="+", type=int, default=[1, 2, 4], help="processes per node")
    parser.add_argument("--strategies", nargs="+", default=["slowmo", "lean"])
    given = parser.parse_args(arguments)
    print(f"{'processes':>9}  {'strategy':10}{'interface, MB':>15}{'reported, MB':>14}")
    for processes in given.processes:
        for name, (sent, reported) in zip(given.strategies, measure(processes, given.strategies), strict=True):
            print(f"{processes:9}  {name:10}{sent / 1e6:15.2f}{reported / 1e6:14.2f}", flush=True)


if __name__ == "__main__":
    main()
