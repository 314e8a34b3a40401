"""Training over slow links: step time, traffic and accuracy of every strategy, beside computing alone.

    sudo python -m benchmarks.slow_links                                        # 4 hosts, 100 Mbit/s, every row
    sudo python -m benchmarks.slow_links --rate 10mbit --hosts 8 --strategies ddp slowmo
    sudo python -m benchmarks.slow_links --late 65 --strategies slowmo sgp osgp # one host is slower than the others
    sudo python -m benchmarks.slow_links --strategies ddp slowmo --seconds 300 --data cifar10.tar.xz
    sudo python -m benchmarks.slow_links --model gpt2 --step-ms 800 --strategies lean lean_at_first

Hosts are network namespaces of this machine, see :mod:`benchmarks.network`; the same LightningModule runs through the
Trainer under each strategy. ``compute`` trains every worker alone, all at once, so it is the computation that the
others do too, on the same share of the machine. Rows alternate within a run, and ratios are taken within it.

* ms and MB per step: after a warm-up, whole periods of traffic; medians over periods and runs. MB are what a host's
  interface has sent, headers of all protocols included.
* "more" are the ms by which a step takes longer than the compute-only one: the worker is *computing* for a sync, or
  ready while other hosts of this machine have the *core*, or waits for *messages*. "on own cores" is "÷ compute"
  without waiting for a core, as each of your hosts has its own.
* "÷ compute" is the step time in units of the compute-only step, and "÷ limit" in units of the compute-only step plus
  the time that the row's MB take at the nominal rate, none of it hidden.
* ``--model`` takes the parameters of a real model, and pauses for ``--step-ms`` where a GPU would compute. GPT-2 needs
  16 GB of memory for four hosts.
* ``--drop-to`` changes the rate of all links after the warm-up; the first period after that is part of the median.
  The schedule that ``lean_auto`` has chosen is printed below the table.
* ``--seconds`` also trains for so long, and tests ten times, which does not count as time.

Writes ``.json``, ``.md`` and, with ``--seconds``, ``.png``.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import math
import os
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from tqdm import tqdm

from benchmarks import images
from benchmarks.contenders import row_of, rows
from benchmarks.network import Network, Unavailable, check, enter, interface_bytes
from benchmarks.processes import run_trainers, waited
from benchmarks.sizes import MODELS, Nothing, Paused
from lightning_slowmo.communication.cost_model import plan
from lightning_slowmo.quantities import bandwidth, duration

LEAST_WARMUP = 4
"""Steps that are not measured, at least: whole periods of those rows that have one."""

CALM = 1e-6
"""The learning rate where only time is measured, which it does not change: nothing diverges at it."""


class Mark(NamedTuple):
    """What a worker has used up so far, or in a step.

    Attributes:
        seconds: of training.
        sent: bytes, at the interface.
        computed: processor seconds of the thread that trains.
        waited: seconds for which that thread was ready, and others had the core.
    """

    seconds: float
    sent: float
    computed: float = 0.0
    waited: float = 0.0

    @staticmethod
    def now() -> Mark:
        """What this process has used up."""
        return Mark(time.perf_counter(), interface_bytes()[0], time.thread_time(), waited())

    def since(self, start: Mark) -> Mark:
        """The difference to an earlier mark."""
        return Mark(*(now - before for now, before in zip(self, start, strict=True)))


@dataclass
class Outcome:
    """What a worker has seen.

    Attributes:
        marks: at the end of each step.
        tests: steps, seconds of training, right answers, and questions at each test.
        schedule: the periods that the algorithm has chosen, if it does.
    """

    marks: list[Mark] = field(default_factory=list)
    tests: list[tuple[int, float, int, int]] = field(default_factory=list)
    schedule: str = ""


def train(rank: int, hosts: list[str], folder: str, name: str, steps: int, every: int, given: Any) -> Outcome:
    """Train on one host.

    Args:
        rank: of the host.
        hosts: their namespaces.
        folder: where the images are.
        name: of the row.
        steps: how many.
        every: steps between tests; 0 for none.
        given: the arguments of the command.
    """
    enter(hosts[rank])
    import lightning as L
    import torch

    warnings.filterwarnings("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    outcome, path = Outcome(), Path(folder)
    questions = images.TestShare(path, rank, len(hosts), given.test_images)

    class Clock(L.Callback):
        """Marks what training takes, without validations."""

        start: Mark | None = None  # when training would have begun without validations

        def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:
            if len(outcome.marks) == 1:  # the first weights came seconds apart, and whoever computes alone is faster
                trainer.strategy.barrier()
            if self.start is None:
                self.start = Mark.now().since(outcome.marks[-1] if outcome.marks else Mark(0, 0))

        def on_train_batch_end(self, *_: Any) -> None:
            assert self.start is not None
            time.sleep(given.late / 1e3 if rank == 0 else 0)
            outcome.marks.append(Mark.now().since(self.start))
            if given.drop_to and rank == 0 and len(outcome.marks) == warmup_of(row.period):
                given.network.set_rate(given.drop_to)

        def on_validation_end(self, trainer: L.Trainer, module: images.Classifier) -> None:  # type: ignore[override]
            self.start = None
            outcome.tests.append(
                (len(outcome.marks), outcome.marks[-1].seconds, module.right[-1], len(questions.labels))
            )

    row = row_of(name, given.sync_every, max(2, steps // 5) if every else 2)
    torch.manual_seed(given.seed)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=len(hosts),
        strategy=row.strategy(),
        max_steps=steps,
        max_epochs=-1,
        val_check_interval=every or None,
        check_val_every_n_epoch=None,
        limit_val_batches=None if every else 0,
        num_sanity_val_steps=0,
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Clock()],
    )
    module: L.LightningModule
    if given.model:
        module, data = Paused(MODELS[given.model], given.step, CALM, rank), images.loader(Nothing())
    else:
        data = images.loader(images.Batches(path, rank, len(hosts), given.batch, given.seed))
        rate, schedule = (given.lr, steps) if every else (CALM, None)
        module = images.Classifier(rate, schedule, given.seed, row.plain, given.medium_cnn)
    trainer.fit(module, data, images.loader(questions) if every else None)
    if engine := getattr(trainer.strategy, "engine", None):
        outcome.schedule = engine.runtimes[0].summary()
    return outcome


# From the marks to a table --------------------------------------------------------------------------------------------


def warmup_of(period: int) -> int:
    """Return whole periods of at least :data:`LEAST_WARMUP` steps."""
    return -(-LEAST_WARMUP // period) * period


def measure(outcomes: Sequence[Outcome], period: int, meet: bool = True) -> Mark:
    """Return what a step takes: the median over periods of the mean over workers, and of bytes the mean.

    Of the time for which workers wait for a core, the longest counts if they ``meet``: all wait for that worker.
    """
    ends = [outcome.marks[warmup_of(period) - 1 :: period] for outcome in outcomes]
    each = [[later.since(earlier) for earlier, later in itertools.pairwise(own)] for own in ends]
    periods = []
    for workers in zip(*each, strict=True):
        seconds, sent, computed, waited = zip(*workers, strict=True)
        periods.append(
            [part / period for part in (fmean(seconds), fmean(sent), fmean(computed), (max if meet else fmean)(waited))]
        )
    columns = list(zip(*periods, strict=True))
    return Mark(*map(median, columns))._replace(sent=fmean(columns[1]))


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
        timings: what a step takes, in each run.
        curves: of accuracy, by strategy.
        rate: of each link, in bits a second.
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
    """Draw accuracy over seconds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axis = figure.subplots()
    for name, points in curves.items():
        axis.plot([point[1] for point in points], [point[2] for point in points], "o-", markersize=3, label=name)
    axis.set(xlabel="seconds of training", ylabel="test accuracy, %")
    axis.legend(fontsize=7)
    figure.savefig(path, dpi=130)


# The whole ------------------------------------------------------------------------------------------------------------


def run(network: Network, folder: str, given: argparse.Namespace) -> str:
    """Train all rows, and write what is known after each; returns the table."""
    hosts = [network.name(host) for host in range(network.hosts)]
    environment = {"MASTER_ADDR": network.address(0), "GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"}
    timings: dict[str, list[Mark]] = {}
    curves: dict[str, Any] = {}
    names = list(dict.fromkeys(["compute", *given.strategies]))  # the others are measured against it
    periods = {name: row_of(name, given.sync_every).period for name in names}
    jobs = [(name, False) for _ in range(given.runs) for name in names]
    jobs += [(name, True) for name in names[1:] if given.seconds]
    text, schedules, given.network = "", "", network
    for name, tested in (bar := tqdm(jobs, dynamic_ncols=True)):
        bar.set_description(name)
        alone = timings["compute"][-1].seconds if timings else given.step or 0.15
        params = sum(math.prod(shape) for shape in MODELS[given.model]) if given.model else 2.2e6
        estimates = plan(params, alone, len(hosts), given.rate, 1e-3, given.sync_every)
        takes = alone if name == "compute" else estimates.get(name.removesuffix("_overlap"), estimates["ddp"])["step"]
        period, every = periods[name], 0
        if tested:
            takes = median(own.seconds for own in timings[name])
            every = max(1, round(given.seconds / takes / 10 / period)) * period
            steps = 10 * every
        else:
            steps = warmup_of(period) + period * max(2, min(60, round(given.budget / (period * takes))))
        job = [hosts, folder, name, steps, every, given]
        if given.drop_to:
            network.set_rate(given.rate)
        outcomes = run_trainers(len(hosts), train, *job, environment=environment, limit=10 * steps * takes + 120)
        if tested:
            curves[name] = curve(outcomes)
            draw(curves, given.out.with_suffix(".png"))
        else:
            timings.setdefault(name, []).append(measure(outcomes, period, name != "compute"))
        text = f"{len(hosts)} hosts, {given.rate / 1e6:g} Mbit/s, sync_every={given.sync_every}\n\n"
        schedules += f"\n`{name}`: {outcomes[0].schedule}\n" if outcomes[0].schedule else ""
        text += table(timings, curves, given.drop_to or given.rate) + "\n" + schedules
        given.out.with_suffix(".json").write_text(json.dumps({"timings": timings, "accuracy": curves}, indent=1))
        given.out.with_suffix(".md").write_text(text)
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rate", type=bandwidth, default=1e8, help="of each link, such as 10mbit or 1gbit")
    add("--drop-to", type=bandwidth, help="the rate of each link after the warm-up")
    add("--hosts", type=int, default=4)
    add("--strategies", nargs="+", default=list(rows()), metavar="ROW", help="presets, or configurations")
    add("--sync-every", type=int, default=12, help="steps between syncs")
    add("--runs", type=int, default=3, help="how often each row is timed")
    add("--budget", type=float, default=6.0, help="seconds of steps to measure, per row and run")
    add("--seconds", type=float, default=0.0, help="train so long, for accuracy at equal time")
    add("--data", type=Path, help="a tar of JPEG files by class; generated images if left out")
    add("--batch", type=int, default=8, help="examples per worker and step")
    add("--late", type=float, default=0.0, help="milliseconds that the first host takes longer for every step")
    add("--model", choices=list(MODELS), help="a model of a real size in place of images; does not go with ddp")
    add("--step-ms", dest="step", type=duration, help="what its step takes on a GPU")
    add("--medium-cnn", action="store_true", help="train that network of the recipes, of 1.2 million parameters")
    add("--lr", type=float, default=1e-3)
    add("--seed", type=int, default=0)
    add("--test-images", type=int, default=2000)
    add("--out", type=Path, default=Path("slow_links"), help="results, without a suffix")
    given = parser.parse_args()
    if bool(given.model) != bool(given.step) or (
        given.model and any(name.startswith("ddp") for name in given.strategies)
    ):
        parser.error("--model needs --step-ms, and --strategies without those of DDP, whose gradients must be real")
    for number in (signal.SIGINT, signal.SIGTERM):  # so that the network is removed
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    os.environ |= {"TORCH_CPP_LOG_LEVEL": "ERROR", "OMP_NUM_THREADS": "1"}
    try:
        check()
        with tempfile.TemporaryDirectory() as folder, Network(given.hosts, given.rate) as network:
            images.save(given.data, Path(folder))
            print(run(network, folder, given))
    except Unavailable as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
