"""Compare the ways to train a sharded GPT on two emulated hosts: bytes, step time, memory and loss.

    sudo python -m benchmarks.links.sharded_links --rate 20mbit --rounds 2
    python -m benchmarks.links.sharded_links --task memory --rounds 1
    python -m benchmarks.links.sharded_links --task loss --text data/multi30k/data/task1/raw/train.en.gz

    time          the seconds per step, and the bytes that leave a host, with 1.8 million parameters
    accumulation  the same with four small micro-batches per step
    memory        a process's peak resident memory, with 10 million parameters
    loss          the held-out loss of 115,000 parameters after 300 steps
    distilgpt2    the held-out loss of DistilGPT2 after 12 steps of fine-tuning; needs about 11 GB

Only the first two tasks need the slow link, and with it root. The strategies run in turn, and each round has its own
seed. A figure is the mean over the processes.
"""

import argparse
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean

from tqdm import tqdm

from benchmarks.hosts.network import Network, running
from benchmarks.hosts.processes import preload
from benchmarks.hosts.training import Hosts
from benchmarks.links.sharded_training import CONTENDERS, HOSTS, NO_SYNCS, TASKS, train
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import append_row
from lightning_slowmo.costs.quantities import bandwidth, count

ROWS = tuple(name for name in CONTENDERS if name != NO_SYNCS)
PUBLISHED = tuple(name for name in ROWS if name not in ("slowmo_fsdp", "lean, unsharded"))

COLUMNS = {
    "time": {
        "seconds": ("ms per step", 1e3),
        "sent_bytes": ("MB per step and host", 1e-6),
        "slow_state_bytes": ("slow state per process, MB", 1e-6),
    },
    "memory": {"peak_bytes": ("peak MB per process", 1e-6), "shard_bytes": ("MB of its shards", 1e-6)},
    "loss": {"loss": ("held-out loss", 1)},
}
"""The printed heading and the scale of each measurement."""


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--task", choices=TASKS, default="time")
    parser.add_argument("--text", type=Path, help="a text file, for the tasks that measure a loss")
    parser.add_argument("--rate", type=bandwidth, default="100mbit")
    parser.add_argument("--shards", type=count, default=2, help="processes per host")
    parser.add_argument("--batch", type=count, help="sequences per process (default: the task's)")
    parser.add_argument("--rounds", type=count, default=3)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=PUBLISHED, help="the strategies")
    parser.add_argument("--out", type=Path, default=Path("outputs/sharding.jsonl"), help="gets a row for each run")
    given = parser.parse_args(arguments)
    if TASKS[given.task].measures == "loss" and given.text is None:
        parser.error(f"--task {given.task} needs --text")
    return given


def main(arguments: Sequence[str] | None = None) -> None:
    """Print and store each run."""
    given = parse(arguments)
    task = TASKS[given.task]
    data, batch, columns = task.data(given.text), given.batch or task.batch, COLUMNS[task.measures]
    network = Network(HOSTS, given.rate) if task.measures == "time" else None
    names = [NO_SYNCS, *given.rows] if given.task == "time" else given.rows
    settings = {"task": given.task, "shards": given.shards, "batch": batch, "rate": given.rate if network else None}
    with (
        running(network) if network else nullcontext(),
        printed_table(["strategy"], ["round", *(heading for heading, _ in columns.values())]) as print_row,
    ):
        for seed, name in tqdm([*product(range(1, given.rounds + 1), names)], unit="run", disable=None):
            processes = given.shards if CONTENDERS[name].shards else 1
            own = replace(task, batch=batch * given.shards // processes)
            ranks = Hosts(HOSTS, network, processes).run(train, name, own, data, seed, limit=1800)
            figures = {column: fmean(rank[column] for rank in ranks) for column in columns}
            append_row(given.out, {"strategy": name, **settings, **figures}, seed)
            print_row(name, seed, *(f"{figures[column] * scale:.5g}" for column, (_, scale) in columns.items()))


if __name__ == "__main__":
    preload(train.__module__)
    main()
