"""Compare the parts of the time that a run reports with the true ones, and its advice with the gain that it brings.

    sudo python -m benchmarks.links.time_split

Two emulated hosts train a million parameters with Adam, and sleep in each step in place of a GPU's work. A slow rank
sleeps three times as long. The true parts follow from the runs' own clocks: a rank's computing is a step of equal ranks
over a fast link plus its longer sleep, the wait for the other rank is what the slow one adds to that over a fast link,
and the wait for the link is the rest. The gain of an advised strategy is that of the last 36 steps.
"""

import argparse
import logging
import re
import time
from collections.abc import Sequence
from functools import cache
from logging.handlers import BufferingHandler
from typing import Any

import torch
from lightning.pytorch.demos.boring_classes import BoringModel

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import FAST, Network
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row

HOSTS, STEPS, SLEEP, SLOWDOWN = 2, 60, 0.06, 3

SLOW_LINKS = {"quantized": 15e6, "lean": 2e6}
"""For each strategy, the bits per second at which the link takes longer than a slow rank."""

ADVISED_ON = 8e6, 25e6
"""The links on which the advice of ``quantized`` is followed."""


class Sleeper(BoringModel):
    """Sleeps in each step, and notes when each has ended."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.layer = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4)))
        self.seconds, self.ends = seconds, list[float]()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        time.sleep(self.seconds)

    def on_train_batch_end(self, *_: Any) -> None:
        self.ends.append(time.perf_counter())

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters())


def train(hosts: Hosts, rank: int, strategy: str, slow_rank: int | None) -> dict[str, Any]:
    """Return a rank's seconds per step and per settled step, the shares that it reports, and its explanation."""
    logging.disable(logging.NOTSET)
    logger, lines = logging.getLogger("lightning.pytorch"), BufferingHandler(10**6)
    logger.handlers, logger.propagate = [lines], False
    logging.getLogger("lightning.fabric").setLevel(logging.WARNING)
    torch.manual_seed(0)
    module = Sleeper(SLEEP * (SLOWDOWN if rank == slow_rank else 1))
    batches = torch.randn(HOSTS, STEPS, 1, 512)[rank]
    report = hosts.fit(module, loader_of(batches), Row(lambda: strategy), STEPS).strategy.report
    parts = report.computing_seconds, report.rank_wait_seconds, report.link_wait_seconds
    said = " ".join(text for line in lines.buffer if (text := line.getMessage()).startswith("In all"))
    step, settled = (time.perf_counter() - module.ends[0]) / (STEPS - 1), (module.ends[-1] - module.ends[-37]) / 36
    return {"step": step, "settled": settled, "reported": [part / sum(parts) for part in parts], "said": said}


@cache
def measure(strategy: str, rate: float, slow_rank: int | None) -> list[dict[str, Any]]:
    """Return the result of :func:`train` for each rank."""
    with Network(HOSTS, rate) as network:
        return Hosts(HOSTS, network).run(train, strategy, slow_rank, limit=600)


def true_shares(strategy: str, rate: float, slow_rank: int | None, rank: int) -> list[float]:
    """Return a rank's shares of computing, of waiting for the other rank, and of waiting for the link."""
    runs = (FAST, None), (FAST, slow_rank), (rate, slow_rank)
    equal, free, step = (measure(strategy, *run)[rank]["step"] for run in runs)
    computing = free if rank == slow_rank else equal
    return [computing / step, (free - computing) / step, 1 - free / step]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print and store a row for each situation and rank, and for each advice that is followed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_out_argument(parser, "time_split")
    out = parser.parse_args(arguments).out
    with printed_table(["strategy"], ["Mbit/s", "slow rank", "named", "rank", "reported, %", "true, %"]) as print_row:
        for strategy, slow in SLOW_LINKS.items():
            for rate, slow_rank in (FAST, None), (FAST, 0), (FAST, 1), (slow, None), (slow, 1):
                ranks = measure(strategy, rate, slow_rank)
                named = next(map(int, re.findall(r"Rank (\d+) on", ranks[0]["said"])), None)
                for rank, found in enumerate(ranks):
                    true = true_shares(strategy, rate, slow_rank, rank)
                    row = {"strategy": strategy, "rate": rate, "slow_rank": slow_rank, "named": named, "rank": rank}
                    append_row(out, row | {"step": found["step"], "reported": found["reported"], "true": true})
                    shares = (" ".join(f"{100 * share:3.0f}" for share in each) for each in (found["reported"], true))
                    print_row(strategy, f"{rate / 1e6:g}", slow_rank, named, rank, *shares)
    with printed_table(["advice"], ["Mbit/s", "estimated gain", "measured gain"]) as print_row:
        for rate in ADVISED_ON:
            before = measure("quantized", rate, None)[0]
            ((advised, estimate),) = re.findall(r'strategy="(\w+)", it would be an estimated ([\d.]+)', before["said"])
            gain = before["settled"] / measure(advised, rate, None)[0]["settled"]
            append_row(out, {"advised": advised, "rate": rate, "estimated_gain": float(estimate), "gain": gain})
            print_row(advised, f"{rate / 1e6:g}", estimate, f"{gain:.1f}")


if __name__ == "__main__":
    main()
