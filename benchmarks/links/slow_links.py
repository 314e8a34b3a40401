"""Measure each strategy's step time, traffic and accuracy over slow links, vs. a compute-only baseline.

    sudo python -m benchmarks.links.slow_links    # 4 hosts, 100 Mbit/s, every row
    sudo python -m benchmarks.links.slow_links --rate 10mbit --hosts 8 --strategies ddp slowmo
    sudo python -m benchmarks.links.slow_links --late 65 --strategies slowmo sgp osgp    # one host is a straggler
    sudo python -m benchmarks.links.slow_links --strategies ddp slowmo --seconds 300 --data data/cifar10-jpeg
    sudo python -m benchmarks.links.slow_links --model gpt2 --step-ms 800 --strategies lean lean_at_first

Hosts are network namespaces on this machine (:mod:`benchmarks.hosts.network`). Every strategy trains the same
LightningModule with the Trainer. The baseline ``compute`` runs all workers concurrently without communication.
Strategies alternate within a run, and ratios are computed within it.

* ms and MB per step are measured over whole sync intervals after a warm-up; the table shows medians. MB are the bytes
  sent by a host's interface, including protocol headers.
* "more" splits the extra ms per step over the baseline into *computing* for syncs, waiting for a *core* that another
  host is using, and waiting for *messages*. "on own cores" is "÷ compute" without waiting for a core, as on real hosts.
* "÷ compute" is the step time relative to the baseline. "÷ limit" is the step time relative to the baseline plus the
  transfer time of the row's MB at the nominal bandwidth, without overlap.
* ``--model`` uses a real model's parameter shapes, and sleeps for ``--step-ms`` instead of computing. GPT-2 needs 16 GB
  of memory for four hosts.
* ``--drop-to`` changes the rate of all links after the warm-up; the first period after that is part of the median.
  The schedule that ``lean_auto`` has chosen is printed below the table.
* The row ``torchft`` is its Streaming DiLoCo on the schedule of ``lean``; it needs torchft 0.2.0 to be installed.
* ``--seconds`` also trains for that long and evaluates ten times; evaluation time is excluded.

Writes ``.json``, ``.md`` and, with ``--seconds``, ``.png``.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median
from typing import Any

import lightning as L
import torch
from tqdm import tqdm

from benchmarks.hosts import images, torchft_peer
from benchmarks.hosts.contenders import row_of, rows
from benchmarks.hosts.network import FAST, Network, running
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.hosts.usage import Mark, Recorder, per_step, warmup_of
from benchmarks.links.classifier import Classifier
from benchmarks.links.sizes import MODELS, Nothing, Paused
from lightning_slowmo.colours import COLOURS
from lightning_slowmo.cost_model import plan
from lightning_slowmo.quantities import bandwidth, duration

CALM = 1e-6
"""The learning rate of timing runs: it does not affect step time, and is too small to diverge."""


@dataclass
class Outcome:
    """The measurements of one worker.

    Attributes:
        marks: cumulative usage at the end of each step.
        tests: steps, training seconds, correct predictions and samples at each evaluation.
        schedule: the periods that the algorithm has chosen, if it does.
        metrics: the algorithm's own metrics at the end, such as the chosen period.
    """

    marks: list[Mark] = field(default_factory=list)
    tests: list[tuple[int, float, int, int]] = field(default_factory=list)
    schedule: str = ""
    metrics: dict[str, float] = field(default_factory=dict)


class Clock(Recorder):
    """Records the usage and the evaluations, and applies the command line's straggler and changes of the rate."""

    def __init__(self, network: Network, steps: int, period: int, samples: int, given: argparse.Namespace) -> None:
        super().__init__()
        self.network, self.steps, self.period, self.samples, self.given = network, steps, period, samples, given
        self.tests: list[tuple[int, float, int, int]] = []

    def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:
        if len(self.marks) == 1:  # the initial broadcast staggers the workers, which would skew CPU contention
            trainer.strategy.barrier()
        super().on_train_batch_start()

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        time.sleep(self.given.late / 1e3 if trainer.is_global_zero else 0)
        super().on_train_batch_end()
        if self.given.drop_to and trainer.is_global_zero and len(self.marks) == warmup_of(self.period):
            self.network.set_rate(self.given.drop_to)
        if len(self.marks) == self.steps:  # the exact average that ends a fit is not measured, and takes minutes
            trainer.strategy.barrier()
            if trainer.is_global_zero:
                self.network.set_rate(FAST)

    def on_validation_end(self, trainer: L.Trainer, module: Classifier) -> None:
        super().on_validation_end()
        self.tests.append((len(self.marks), self.marks[-1].seconds, module.right[-1], self.samples))


def train(hosts: Hosts, rank: int, folder: Path, name: str, steps: int, every: int, given: Any) -> Outcome:
    """Train on one host.

    Args:
        hosts: all hosts.
        rank: rank of the host.
        folder: folder with the images.
        name: name of the row.
        steps: number of training steps.
        every: steps between evaluations; 0 disables them.
        given: the parsed command line.
    """
    row = row_of(name, given.sync_every, max(2, steps // 5) if every else 2)
    test_share = images.TestShare(folder, rank, hosts.count, given.test_images)
    clock = Clock(hosts.network, steps, row.period, len(test_share.labels), given)
    torch.manual_seed(given.seed)
    if given.model:
        module, batches = Paused(MODELS[given.model], given.step, CALM, rank), Nothing()
    else:
        rate, schedule = (given.lr, steps) if every else (CALM, None)
        module = Classifier(rate, schedule, given.seed, row.plain, given.medium_cnn, given.width)
        batches = images.Batches(folder, rank, hosts.count, given.batch, given.seed)
    validation = {"validation": loader_of(test_share), "val_check_interval": every} if every else {}
    trainer = hosts.fit(module, loader_of(batches), row, steps, [clock], check_val_every_n_epoch=None, **validation)
    outcome = Outcome(clock.marks, clock.tests)
    if engine := getattr(trainer.strategy, "engine", None):
        outcome.schedule, outcome.metrics = engine.runtimes[0].summary(), engine.runtimes[0].metrics()
    return outcome


# From the marks to a table --------------------------------------------------------------------------------------------


def curve(outcomes: Sequence[Outcome]) -> list[tuple[int, float, float]]:
    """Return steps, seconds and accuracy in percent at each test."""
    points = []
    for tests in zip(*(outcome.tests for outcome in outcomes), strict=True):
        right, asked = sum(test[2] for test in tests), sum(test[3] for test in tests)
        points.append((tests[0][0], fmean(test[1] for test in tests), 100 * right / asked))
    return points


def table(timings: dict[str, list[Mark]], curves: dict[str, Any], rate: float) -> str:
    """Return a line for each strategy, as Markdown.

    Args:
        timings: usage per step in each run, by strategy.
        curves: accuracy curves, by strategy.
        rate: bandwidth of each link, in bits per second.
    """
    lines = []
    for name, runs in timings.items():
        pairs = list(zip(runs, timings["compute"], strict=False))
        more = [own.since(alone) for own, alone in pairs]
        own_cores = [(own.seconds - own.waited) / (alone.seconds - alone.waited) for own, alone in pairs]
        steps, _, accuracy = curves[name][-1] if name in curves else (None, None, None)
        cells = {
            "strategy": f"`{name}`",
            "ms / step": f"{1e3 * median(own.seconds for own, _ in pairs):.0f}",
            "÷ compute": f"{median(own.seconds / alone.seconds for own, alone in pairs):.2f}",
            "on own cores": f"{median(own_cores):.2f}",
            "÷ limit": f"{median(own.seconds / (alone.seconds + 8 * own.sent / rate) for own, alone in pairs):.3f}",
            "more: computing": f"{1e3 * median(each.computed for each in more):.0f}",
            "core": f"{1e3 * median(each.waited for each in more):.0f}",
            "messages": f"{1e3 * median(each.seconds - each.computed - each.waited for each in more):.0f}",
            "MB / step": f"{median(own.sent for own, _ in pairs) / 1e6:.4g}",
            "steps": "" if steps is None else str(steps),
            "accuracy, %": "" if accuracy is None else f"{accuracy:.1f}",
        }
        lines = lines or [f"| {' | '.join(cells)} |", "|---" * len(cells) + "|"]
        lines.append(f"| {' | '.join(cells.values())} |")
    return "\n".join(lines)


def draw(curves: dict[str, Any], path: Path) -> None:
    """Plot accuracy against training time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axis = figure.subplots()
    for name, points in curves.items():
        _, seconds, accuracies = zip(*points, strict=True)
        axis.plot(seconds, accuracies, "o-", markersize=3, color=COLOURS.get(name), label=name)
    axis.set(xlabel="seconds of training", ylabel="test accuracy, %")
    axis.legend(fontsize=7)
    figure.savefig(path, dpi=130)


# Running the rows -----------------------------------------------------------------------------------------------------


def run(network: Network, folder: Path, given: argparse.Namespace) -> str:
    """Train all rows, updating the output files after each, and return the table."""
    timings: dict[str, list[Mark]] = {}
    curves: dict[str, Any] = {}
    metrics: dict[str, dict[str, float]] = {}
    names = list(dict.fromkeys(["compute", *given.strategies]))  # the others are measured against it
    periods = {name: row_of(name, given.sync_every).period for name in names}
    jobs = [(name, False) for _ in range(given.runs) for name in names]
    jobs += [(name, True) for name in names[1:] if given.seconds]
    text, schedules = "", ""
    for name, tested in (bar := tqdm(jobs, dynamic_ncols=True)):
        bar.set_description(name)
        alone = timings["compute"][-1].seconds if timings else given.step or 0.15
        params = sum(math.prod(shape) for shape in MODELS[given.model]) if given.model else 2.2e6
        estimates = plan(params, alone, network.hosts, given.rate, max(1e-3, given.round_trip), given.sync_every)
        takes = alone if name == "compute" else estimates.get(name.removesuffix("_overlap"), estimates["ddp"])["step"]
        period, every = periods[name], 0
        if tested:
            takes = median(own.seconds for own in timings[name])
            every = max(1, round(given.seconds / takes / 10 / period)) * period
            steps = 10 * every
        else:
            steps = warmup_of(period) + period * max(2, min(60, round(given.budget / (period * takes))))
        network.set_rate(given.rate)
        job, limit = (folder, name, steps, every, given), 120 + 10 * steps * takes
        outcomes = Hosts(network.hosts, network).run(train, *job, limit=limit)
        if tested:
            curves[name] = curve(outcomes)
            draw(curves, given.out.with_suffix(".png"))
        else:
            marks = [outcome.marks for outcome in outcomes]
            timings.setdefault(name, []).append(per_step(marks, period, name != "compute"))
        text = f"{network.hosts} hosts, {given.rate / 1e6:g} Mbit/s, sync_every={given.sync_every}\n\n"
        schedules += f"\n`{name}`: {outcomes[0].schedule}\n" if outcomes[0].schedule else ""
        text += table(timings, curves, given.drop_to or given.rate) + "\n" + schedules
        metrics[name] = outcomes[0].metrics
        results = {"rate": given.drop_to or given.rate, "timings": timings, "accuracy": curves, "metrics": metrics}
        given.out.with_suffix(".json").write_text(json.dumps(results, indent=1))
        given.out.with_suffix(".md").write_text(text)
    return text


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rate", type=bandwidth, default=1e8, help="bandwidth of each link, such as 10mbit or 1gbit")
    add("--drop-to", type=bandwidth, help="bandwidth of each link after the warm-up")
    add("--round-trip-ms", dest="round_trip", type=duration, default=0.0, help="round-trip time between two hosts")
    add("--slow-start-after-idle", type=int, choices=[0, 1], default=1, help="the hosts' TCP setting of that name")
    add("--hosts", type=int, default=4, help="number of hosts, with one worker each")
    add("--strategies", nargs="+", default=list(rows()), metavar="ROW", help="preset names or configurations")
    add("--sync-every", type=int, default=12, help="steps between syncs")
    add("--runs", type=int, default=3, help="number of timing runs per row")
    add("--budget", type=float, default=6.0, help="seconds of steps to measure, per row and run")
    add("--seconds", type=float, default=0.0, help="training time, to compare accuracy at equal time")
    add("--data", type=Path, help="a tar of JPEG files by class; synthetic images by default")
    add("--batch", type=int, default=8, help="batch size per worker")
    add("--late", type=float, default=0.0, help="extra ms per step on the first host, to emulate a straggler")
    add("--model", choices=list(MODELS), help="emulate a full-size model instead of the CNN; not with ddp")
    add("--step-ms", dest="step", type=duration, help="GPU step time of --model")
    add("--medium-cnn", action="store_true", help="train the recipes' medium_cnn (1.2 million parameters)")
    add("--width", type=int, default=64, help="channels in the first stage of --medium-cnn")
    add("--lr", type=float, default=1e-3, help="peak learning rate with --seconds")
    add("--seed", type=int, default=0, help="seed of the initial weights and the sample order")
    add("--test-images", type=int, default=2000, help="number of images per evaluation")
    add("--out", type=Path, default=Path("slow_links"), help="output path, without a suffix")
    return parser


def main() -> None:
    given = (options := parser()).parse_args()
    if bool(given.model) != bool(given.step) or (
        given.model and any(name.startswith("ddp") for name in given.strategies)
    ):
        options.error("--model and --step-ms need each other, and --strategies without ddp, which needs real gradients")
    if "torchft" in given.strategies and not torchft_peer.installed():
        options.error(torchft_peer.MISSING)
    network = Network(
        given.hosts, given.rate, round_trip=given.round_trip, slow_start_after_idle=given.slow_start_after_idle
    )
    with running(network) as folder:
        images.save(given.data, folder)
        print(run(network, folder, given))


if __name__ == "__main__":
    main()
