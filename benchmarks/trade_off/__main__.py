"""Measure the time to DDP's accuracy over slow links, for our strategies and for what people would use instead.

    sudo python -m benchmarks.trade_off --data data/cifar10-jpeg --text data/multi30k/data/task1/raw/train.en.gz

Every run trains with the Trainer and real processes, on the hosts of :mod:`benchmarks.hosts.network`. Each has a core
of its own if there are enough. ResNet-18 trains on two hosts, and the two small tasks on four.

1. Each method gets the same number of trials on held-out training data, with ``--steps`` batches per worker.
2. The target is DDP's mean test metric after that many batches. Each other method trains with half or twice as many
   until it crosses the target, and the batches that it needs are interpolated. Every run completes its learning-rate
   schedule, because a point in the middle of a longer run would understate what a method can reach by then.
3. The methods take turns in short timed runs on each link. These need an idle machine. The time to the target is the
   time per batch times the batches. It leaves out start-up, evaluation and the final average.

Writes tables (``.md``), the measurements (``.json``), their rows (``.jsonl``) and a plot (``.png``). A repeated command
takes the runs of 1 and 2 from ``.runs.json``; delete that file after a change to an algorithm.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from importlib.resources import files
from itertools import product
from pathlib import Path
from statistics import fmean

from tqdm import tqdm

from benchmarks.hosts import torchft_peer
from benchmarks.hosts.network import FAST, Network, running
from benchmarks.result_rows import append_row
from benchmarks.stamp import stamp
from benchmarks.trade_off.methods import ALONE, DEFAULT, METHODS
from benchmarks.trade_off.report import Comparison, Result, draw, markdown
from benchmarks.trade_off.search import DOUBLINGS, bracket, tune
from benchmarks.trade_off.tasks import HELD_OUT, ImageTask, ResNetTask, TextTask
from benchmarks.trade_off.training import Run, Testbed
from lightning_slowmo.quantities import bandwidth

TUNING_SEED = 101

TASKS = [ResNetTask.name, ImageTask.name, TextTask.name]


def tuned(testbed: Testbed, name: str, given: argparse.Namespace) -> Result:
    """Run a method's trials."""

    def trial(variant: str, lr: float) -> Run:
        return Run(name, variant, lr, testbed.setup.steps, TUNING_SEED, held_out=True)

    def score(variant: str, lr: float) -> float:
        return testbed.task.measure.merit(testbed.metric(trial(variant, lr)))

    scores = tune(score, METHODS[name].variants, testbed.setup.lr, given.trials)
    trials = [(*settings, testbed.metric(trial(*settings))) for settings in scores]
    return Result(trial(*max(scores, key=scores.__getitem__)), trials)


def final_metrics(testbed: Testbed, best: Run, seeds: int, target: float | None) -> dict[int, list[float]]:
    """Return each seed's test metric for lengths on both sides of the target; without one, for the trial's length."""

    def metrics(batches: int) -> list[float]:
        return [testbed.metric(replace(best, batches=batches, seed=1 + i, held_out=False)) for i in range(seeds)]

    lengths, merit = [best.batches], testbed.task.measure.merit
    if target is not None:
        lengths = bracket(lambda batches: merit(fmean(metrics(batches))), best.batches, merit(target))
    return {batches: metrics(batches) for batches in lengths}


def compare(testbed: Testbed, given: argparse.Namespace) -> Comparison:
    """Tune, test and time all methods on one task."""
    task, steps, target = testbed.task, testbed.setup.steps, None
    results = {ALONE: Result(Run(ALONE, DEFAULT, testbed.setup.lr, steps, TUNING_SEED))}
    for name in tqdm(dict.fromkeys(["ddp", *given.methods]), desc=f"{task.name}, training", unit="method"):
        result = results[name] = tuned(testbed, name, given)
        result.metrics = final_metrics(testbed, result.tuned, given.seeds, target)
        target = fmean(results["ddp"].metrics[steps])
    turns = [*product(range(given.runs), given.rate, results.values())]
    for _, rate, result in tqdm(turns, desc=f"{task.name}, timing", unit="run"):
        result.usage.setdefault(rate, []).append(testbed.usage(result.tuned, rate, given.cycles))
    return Comparison(task.name, task.measure, steps, results)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.trade_off", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, methods = parser.add_argument, [name for name in METHODS if name != ALONE]
    add("--data", type=Path, help="CIFAR-10 as a folder or an archive; synthetic images by default")
    add("--text", type=Path, default=str(files("recipes.text") / "coriolanus.txt"), help="the GPT's text file")
    add("--tasks", nargs="+", choices=TASKS, default=TASKS)
    add("--methods", nargs="+", choices=methods, default=methods, metavar="NAME", help="; ".join(methods))
    add(
        "--rate", nargs="*", type=bandwidth, default=[1e8, 1e9], help="bandwidths, such as 1gbit; none skips the timing"
    )
    add("--hosts", type=int, help="number of hosts, with one worker each (default: the task's)")
    add("--steps", type=int, help="steps of DDP, whose result is the target (default: the task's)")
    add("--batch", type=int, help="batch size per worker (default: the task's)")
    add("--lr", type=float, help="peak learning rate of each method's first trial (default: the task's)")
    add("--trials", type=int, default=6, help="trials per method")
    add("--seeds", type=int, default=3, help="test runs per method and length")
    add("--runs", type=int, default=3, help="timed runs per method and link")
    add("--cycles", type=int, default=3, help="timed stretches of whole periods per run, after one for the warm-up")
    add("--test-samples", "--test-images", type=int, default=4000, help="images or sequences per evaluation")
    add("--out", type=Path, default=Path("trade_off"), help="output path, without a suffix")
    given = parser.parse_args(arguments)
    for name, least in {"hosts": 2, "steps": 2**DOUBLINGS, "trials": 1, "seeds": 1, "runs": 1, "cycles": 1}.items():
        if getattr(given, name) is not None and getattr(given, name) < least:
            parser.error(f"--{name} must be at least {least}.")
    for path in (given.data, given.text, given.out.parent):
        if path and not path.exists():
            parser.error(f"{path} does not exist.")
    if "torchft" in given.methods and not torchft_peer.installed():
        parser.error(f"{torchft_peer.MISSING}, or leave it out of --methods.")
    return given


def main(arguments: Sequence[str] | None = None) -> None:
    """Compare the methods, and update the output files after each task."""
    given, comparisons = parse(arguments), []
    tasks = {task.name: task for task in (ResNetTask(given.data), ImageTask(given.data), TextTask(given.text))}
    changes = {name: value for name in ("hosts", "batch", "steps", "lr") if (value := getattr(given, name))}
    for name in given.tasks:
        task, setup = tasks[name], replace(tasks[name].setup, **changes)
        network = Network(setup.hosts, FAST)
        with running(network) as folder:
            (folder / HELD_OUT).mkdir()
            task.save(folder)
            testbed = Testbed(task, network, folder, setup, given.test_samples, given.out.with_suffix(".runs.json"))
            comparisons.append(compare(testbed, given))
        for row in comparisons[-1].rows():
            append_row(given.out.with_suffix(".jsonl"), row)
        given.out.with_suffix(".json").write_text(json.dumps([*map(asdict, comparisons)]) + "\n")
        given.out.with_suffix(".md").write_text(markdown(comparisons, given.rate) + stamp())
        if given.rate:
            draw(comparisons, given.rate, given.out.with_suffix(".png"))
    print(markdown(comparisons, given.rate) + stamp())


if __name__ == "__main__":
    main()
