"""Goodput of elastic training: the share of steps that survive while workers are killed, frozen and cut off.

    sudo .venv/bin/python -m benchmarks.elastic.goodput --runs 3

Each worker has its own network namespace on this machine, behind a 100 Mbit/s link. Faults are drawn: a worker is
killed and restarted, is frozen for five seconds, or cannot reach one other worker for ten. A step is useful if it is
part of a committed sync. Workers sleep for the duration of a GPU step. Goodput is the rate of useful steps, relative to
an undisturbed run.

The figure for fixed workers is computed, not measured: a frozen or cut-off worker stops all of them, and a killed one
costs a restart and the steps since the last checkpoint.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.elastic.goodput_processes import PORT, serve, train
from benchmarks.hosts.network import Network, Unavailable, check
from benchmarks.hosts.processes import _context
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row

DURATIONS = {"killed": 0.0, "frozen": 5.0, "cut off": 10.0}
"""Seconds for which each kind of fault lasts."""


class Fault(NamedTuple):
    """A fault that hits ``worker`` at ``time`` seconds; ``peer`` is the other end of a cut link."""

    time: float
    kind: str
    worker: int
    peer: int


def draw_faults(seed: int, workers: int, seconds: float, every: float) -> list[Fault]:
    """Draw one fault every ``every`` seconds, with all kinds equally frequent."""
    draw, kinds, faults = random.Random(seed), list[str](), []
    for index in range(int(seconds / every + 0.5)):
        kinds = kinds or draw.sample([*DURATIONS], len(DURATIONS))
        faults.append(Fault(every * (index + 0.25), kinds.pop(), *draw.sample(range(workers), 2)))
    return faults


def read_log(file: Path) -> list[dict[str, Any]]:
    """Return a worker's syncs, without a last line that is still being written."""
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]]


class Cluster:
    """The workers and their server. As under a scheduler, a worker that exits is restarted."""

    def __init__(self, network: Network, folder: str, options: argparse.Namespace) -> None:
        self.network = network
        self.folder = folder
        self.options = options
        self.address = network.address(options.workers)
        arguments = network.name(options.workers), self.address
        self.server = _context.Process(target=serve, args=arguments, daemon=True)
        self.server.start()
        self.workers = [self.start(number) for number in range(options.workers)]

    def start(self, number: int) -> Any:
        """Start a worker and return its process."""
        file = f"{self.folder}/{number}-{time.monotonic()}"
        arguments = self.network.name(number), f"{self.address}:{PORT}", file, self.options
        process = _context.Process(target=train, args=arguments, daemon=True)
        process.start()
        return process

    def run_until(self, deadline: float) -> None:
        """Let the workers train until a monotonic time."""
        while time.monotonic() < deadline:
            self.workers = [own if own.is_alive() else self.start(number) for number, own in enumerate(self.workers)]
            time.sleep(0.05)

    def contributing(self) -> int:
        """Return how many worker processes had steps in their latest sync."""
        logs = (read_log(file) for file in Path(self.folder).glob("*.jsonl"))
        return sum(bool(log and log[-1]["steps"]) for log in logs)

    def inject(self, fault: Fault, active: bool) -> None:
        """Begin or end a fault."""
        process = self.workers[fault.worker]
        if fault.kind == "frozen":
            os.kill(process.pid, signal.SIGSTOP if active else signal.SIGCONT)
        elif fault.kind == "cut off":  # isolated ports of a bridge reach all ports but each other
            for port in (fault.worker, fault.peer):
                command = f"ip -n {self.network.tag}-switch link set dev port{port} type bridge_slave isolated"
                subprocess.run([*command.split(), "on" if active else "off"], check=True)
        elif active:
            process.kill()

    def stop(self) -> None:
        """Kill all processes."""
        for process in (*self.workers, self.server):
            process.kill()
            process.join()


def measure(faults: Sequence[Fault], seconds: float, options: argparse.Namespace) -> tuple[float, float]:
    """Return the useful steps per second, and the longest time that a restarted worker needed to join."""
    with Network(options.workers + 1, options.rate * 1e6) as network, tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(network, folder, options)
        try:
            limit = time.monotonic() + 120
            while cluster.contributing() < options.workers:
                if time.monotonic() > limit:
                    output = "\n".join(file.read_text()[-1000:] for file in Path(folder).glob("0-*.log"))
                    raise SystemExit(f"The workers did not start within two minutes:\n{output}")
                cluster.run_until(time.monotonic() + 0.5)
            period = options.step * options.sync_every
            begin = time.monotonic() + 2 * period
            actions: list[tuple[float, Callable[[], None]]] = []
            for fault in faults:
                actions.append((fault.time, partial(cluster.inject, fault, True)))
                actions.append((fault.time + DURATIONS[fault.kind], partial(cluster.inject, fault, False)))
            for offset, action in sorted(actions, key=lambda entry: entry[0]):
                cluster.run_until(begin + offset)
                action()
            cluster.run_until(begin + seconds + 2 * period)  # until the last steps are committed
        finally:
            cluster.stop()
        logs = [read_log(file) for file in Path(folder).glob("*.jsonl")]
    useful = sum(begin <= step < begin + seconds for log in logs for sync in log for step in sync["steps"])
    joins = [log[0]["time"] - log[0]["started"] for log in logs if log and log[0]["started"] > begin]
    kinds = ", ".join(fault.kind for fault in faults) or "undisturbed"
    print(f"{useful / seconds:6.1f} useful steps/s; {kinds}", file=sys.stderr)
    return useful / seconds, max(joins, default=0.0)


def fixed_goodput(faults: Sequence[Fault], restart: float, options: argparse.Namespace) -> float:
    """Compute the goodput of fixed workers that restart from a checkpoint."""
    costs = DURATIONS | {"killed": restart + options.checkpoint_every / 2}
    return max(0.0, 1 - sum(costs[fault.kind] for fault in faults) / options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=6, help="number of workers")
    parser.add_argument("--every", type=float, default=20, help="seconds between two faults")
    parser.add_argument("--seconds", type=float, default=120, help="duration of a run with faults")
    parser.add_argument("--runs", type=int, default=1, help="number of runs with faults, each with its own seed")
    parser.add_argument("--rate", type=float, default=100, help="bandwidth of each link, in Mbit/s")
    parser.add_argument("--megabytes", type=float, default=2, help="size of the model")
    parser.add_argument("--step", type=float, default=0.1, help="duration of a step, in seconds")
    parser.add_argument("--sync-every", type=int, default=24, help="steps between two syncs")
    parser.add_argument("--algorithm", default="diloco", help="the preset, such as slowmo or lean")
    parser.add_argument("--grace", type=float, default=1, help="seconds of the elastic workers' grace")
    parser.add_argument("--checkpoint-every", type=float, default=10, help="seconds between fixed workers' checkpoints")
    parser.add_argument("--warm-up", type=float, help=argparse.SUPPRESS)  # measuring starts once all workers train
    parser.add_argument("--seed", type=int, default=1, help="seed of the first run's faults")
    add_out_argument(parser, "goodput")
    options = parser.parse_args()
    try:
        check()
    except Unavailable as error:  # `make faults` continues without this benchmark
        parser.exit(0, f"Skipped: {error}\n")
    seeds = range(options.seed, options.seed + options.runs)
    schedules = [draw_faults(seed, options.workers, options.seconds, options.every) for seed in seeds]
    undisturbed, _ = measure([], min(options.seconds, 10 * options.step * options.sync_every), options)
    runs = [measure(faults, options.seconds, options) for faults in schedules]
    restart = max(seconds for _, seconds in runs)
    goodput = {
        "lightning-slowmo": [rate / undisturbed for rate, _ in runs],
        "fixed, computed": [fixed_goodput(faults, restart, options) for faults in schedules],
    }
    with printed_table(["workers"], ["goodput, %", "in each run"]) as print_row:
        for name, shares in goodput.items():
            for seed, share in zip(seeds, shares, strict=True):
                append_row(options.out, {"strategy": name, "goodput": share}, seed)
            print_row(name, f"{100 * fmean(shares):.1f}", ", ".join(f"{100 * share:.1f}" for share in shares))


if __name__ == "__main__":
    main()
