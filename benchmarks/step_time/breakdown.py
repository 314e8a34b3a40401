"""Account for a whole step under the Trainer: the CPU time of each kind of thread, the kernel's share, and the waits.

    sudo python -m benchmarks.step_time.breakdown --model gpt_1m --rate 100mbit

The runs are those of :mod:`benchmarks.step_time`, on two hosts with a core each. The machine must be idle. The table
has the medians over the rounds, in ms per step.

In each run, the training thread, the hook's threads, gloo's and the waits add up to the step. A host *waits* while none
of its threads runs: for the link, or for the other host. The last three columns are parts of those four. They are the
threads' time in the kernel, the core's software interrupts, which move the packets, and the number of page faults.
"""

import argparse
import os
import resource
import threading
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from tqdm import tqdm

from benchmarks.hosts.network import FAST, Network, running
from benchmarks.hosts.processes import preload
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row, add_out_argument, append_row, grouped
from benchmarks.step_time import report
from benchmarks.step_time.models import MODELS
from benchmarks.step_time.timing import ALONE, Run, TimedLearner, Timing, usage_per_step
from lightning_slowmo.costs.quantities import bandwidth

HOSTS = 2
COUNTERS = "training_seconds", "hook_seconds", "gloo_seconds", "kernel_seconds", "network_seconds", "page_faults"
HEADINGS = "step", "training thread", "hook's threads", "gloo's threads", "waits", "kernel", "networking", "page faults"


class AccountedLearner(TimedLearner):
    """Also reads Linux's counters of the threads and of their core."""

    def read_counters(self) -> tuple[float, ...]:
        """Return the counters of a timing, followed by :data:`COUNTERS`."""
        usage = resource.getrusage(resource.RUSAGE_SELF)
        return *super().read_counters(), *thread_seconds(), usage.ru_stime, softirq_seconds(), usage.ru_minflt


def thread_seconds() -> tuple[float, float, float]:
    """Return the CPU time of the calling thread, of Python's other threads, and of the rest, which are gloo's."""
    tasks = Path("/proc/self/task").iterdir()
    seconds = {int(task.name): int((task / "schedstat").read_text().split()[0]) / 1e9 for task in tasks}
    own = seconds.pop(threading.get_native_id())
    started = [thread for thread in threading.enumerate() if not thread.name.startswith("Dummy")]  # not by Python
    of_python = sum(seconds.pop(thread.native_id, 0.0) for thread in started)
    return own, of_python, sum(seconds.values())


def softirq_seconds() -> float:
    """Return the time that this process's cores have spent in software interrupts. Linux samples it at its ticks."""
    cores = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    return sum(int(columns[7]) for columns in lines if columns[0] in cores) / os.sysconf("SC_CLK_TCK")


def account_for(run: Run, network: Network | None) -> Row:
    """Train in new processes, and return a row of :mod:`benchmarks.step_time` that also has the :data:`COUNTERS`."""
    seconds, cpu_seconds, bytes_sent, *counters = usage_per_step(run, network, AccountedLearner)
    return report.row_of(Timing(run, seconds, cpu_seconds, bytes_sent)) | dict(zip(COUNTERS, counters, strict=True))


def cells(rows: Sequence[Row]) -> list[str]:
    """Return the median of some runs for each of the :data:`HEADINGS`."""
    rounds = []
    for row in rows:
        *threads, kernel, network, faults = (row[name] for name in COUNTERS)
        times = row["seconds"], *threads, row["seconds"] - row["cpu_seconds"], kernel, network
        rounds.append([*(1e3 * seconds for seconds in times), faults])
    return [f"{median(column):.0f}" for column in zip(*rounds, strict=True)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Let the strategies take turns, append a row after each run, and print the table."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.step_time.breakdown",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--model", choices=MODELS, default="gpt_1m")
    add("--rate", type=bandwidth, default=1e8, help="bandwidth of each link (default: 100mbit)")
    add("--strategies", nargs="+", default=[ALONE, "ddp_noop", "ddp_fp16", "quantized"], metavar="ROW")
    add("--rounds", type=int, default=5, help="runs per strategy")
    add_out_argument(parser, "breakdown")
    given = parser.parse_args(arguments)
    if len(os.sched_getaffinity(0)) < HOSTS:
        parser.error(f"Each of the {HOSTS} hosts needs a core of its own.")
    rows, network = [], Network(HOSTS, FAST)
    with running(network):
        for name in tqdm(given.strategies * given.rounds, unit="run", dynamic_ncols=True):
            run = Run(given.model, HOSTS, HOSTS, given.rate, name, MODELS[given.model].steps)
            rows.append(append_row(given.out, account_for(run, network)))
    with printed_table(["strategy"], HEADINGS) as print_row:
        for name, own in grouped(rows, "strategy").items():
            print_row(name, *cells(own))


if __name__ == "__main__":
    preload("benchmarks.step_time.timing")
    main()
