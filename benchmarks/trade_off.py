"""Train one network with DDP, SlowMo and Lean over slow links, and measure step time, traffic and accuracy together.

    sudo python -m benchmarks.trade_off --data data/cifar10-jpeg

All strategies take the same steps on the same samples, at the same learning rate, with the Trainer on the hosts of
:mod:`benchmarks.network`. Times and bytes are those of the whole training after its first step, without evaluations.
Writes a table (``.md``), the measurements (``.json``), and accuracy over wall-clock time (``.png``).
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from matplotlib.figure import Figure
from tqdm import tqdm

from benchmarks import slow_links
from benchmarks.network import Network
from lightning_slowmo.colours import COLOURS
from lightning_slowmo.quantities import bandwidth
from recipes.report.intervals import difference, half_interval

ROWS = {"ddp": "ddp", "slowmo": "slowmo", "lean": "lean_in_stages"}
"""Each strategy, and its row in :mod:`benchmarks.contenders`."""

EVALUATIONS, WIDTH = 6, 32


class Run(NamedTuple):
    """One training: ms and MB per step and worker, and the steps, seconds and accuracy in percent of each test."""

    ms: float
    mb: float
    curve: list[tuple[int, float, float]]


def train(network: Network, folder: str, row: str, steps: int, tests: int, given: argparse.Namespace) -> Run:
    """Train one row on all hosts."""
    outcomes = slow_links.train_on(network, folder, row, steps, tests and steps // tests, given, seconds_per_step=1.0)
    used = [outcome.marks[-1].since(outcome.marks[0]) for outcome in outcomes]
    seconds, sent = (fmean(mark[column] for mark in used) / (steps - 1) for column in (0, 1))
    return Run(1e3 * seconds, sent / 1e6, slow_links.curve(outcomes))


def table(runs: Mapping[str, Sequence[Run]]) -> str:
    """Return each strategy's means over the seeds, with 95 % intervals of the accuracy, as Markdown."""
    accuracies = {name: dict(enumerate(run.curve[-1][2] for run in runs[name])) for name in ROWS}
    lines = ["| strategy | ms per step | MB per step | accuracy, % | vs. `ddp` |", "|---|---:|---:|---:|---:|"]
    lines.append(f"| no communication | {fmean(run.ms for run in runs['compute']):.0f} | | | |")
    for name, values in accuracies.items():
        accuracy, versus = _with_interval(fmean(values.values()), half_interval([*values.values()])), ""
        if name != "ddp" and (paired := difference(values, accuracies["ddp"])):
            versus = _with_interval(paired.mean, paired.half, "+")
        ms, mb = fmean(run.ms for run in runs[name]), fmean(run.mb for run in runs[name])
        lines.append(f"| `{name}` | {ms:.0f} | {mb:.3f} | {accuracy} | {versus} |")
    return "\n".join(lines) + "\n"


def _with_interval(mean: float, half: float | None, sign: str = "") -> str:
    return f"{mean:{sign}.1f}" + ("" if half is None else f" ± {half:.1f}")


def draw(runs: Mapping[str, Sequence[Run]], title: str, path: Path) -> None:
    """Plot accuracy over training time: a faint line for each seed, and their mean."""
    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    for name in ROWS:
        curves = [[*zip(*run.curve, strict=True)][1:] for run in runs[name]]
        for seconds, accuracies in curves:
            axes.plot(seconds, accuracies, color=COLOURS[name], linewidth=0.7, alpha=0.3)
        means = ([*map(fmean, zip(*column, strict=True))] for column in zip(*curves, strict=True))
        axes.plot(*means, "o-", color=COLOURS[name], markersize=4, label=name)
    axes.set(xlabel="seconds of training", ylabel="test accuracy, %", xlim=0)
    axes.set_title(title, loc="left")
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(path, dpi=150)


def main(arguments: Sequence[str] | None = None) -> None:
    """Train every strategy with every seed, and update the output files after each seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", type=Path, help="a tar of JPEG files by class; synthetic images by default")
    add("--rate", type=bandwidth, default=1e8, help="bandwidth of each link, such as 10mbit or 1gbit")
    add("--hosts", type=int, default=4, help="number of hosts, with one worker each")
    add("--steps", type=int, default=600, help=f"steps per run, a multiple of {EVALUATIONS}")
    add("--batch", type=int, default=8, help="batch size per worker")
    add("--lr", type=float, default=4e-3, help="peak learning rate of Adam")
    add("--seeds", type=int, default=3, help="number of runs per strategy")
    add("--test-images", type=int, default=4000, help="number of images per evaluation")
    add("--out", type=Path, default=Path("trade_off"), help="output path, without a suffix")
    others = slow_links.parser().parse_args(["--medium-cnn", "--width", str(WIDTH)])
    given = argparse.Namespace(**vars(others) | vars(parser.parse_args(arguments)))
    if given.steps <= 0 or given.steps % EVALUATIONS:
        parser.error(f"--steps must be a positive multiple of {EVALUATIONS}, the number of evaluations.")
    runs: dict[str, list[Run]] = {name: [] for name in ("compute", *ROWS)}
    title = f"{given.hosts} workers on {given.rate / 1e6:g} Mbit/s links, the same {given.steps} steps"
    with slow_links.hosts_and_data(given) as (network, folder):
        for seed in tqdm(range(1, given.seeds + 1), unit="seed"):
            given.seed = seed
            runs["compute"].append(train(network, folder, "compute", given.steps // 3, 0, given))
            for name, row in ROWS.items():
                runs[name].append(train(network, folder, row, given.steps, EVALUATIONS, given))
            given.out.with_suffix(".json").write_text(json.dumps(runs))
            given.out.with_suffix(".md").write_text(table(runs))
            draw(runs, title, given.out.with_suffix(".png"))
    print(table(runs))


if __name__ == "__main__":
    main()
