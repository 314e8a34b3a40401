"""Measure the step time with real compute, for our strategies and for what people would use instead.

    sudo python -m benchmarks.step_time                           # three models, three links, seven rows
    sudo python -m benchmarks.step_time --papers                  # the papers' claims about speed
    python -m benchmarks.step_time --models tiny_gpt --rate free --strategies ddp lean_at_first
    sudo python -m benchmarks.step_time --models gpt_10m --hosts 4 --rate 10mbit --strategies ddp osgp qprsgd
    python -m benchmarks.step_time --report first.json second.json --out both

Every run trains with the Trainer, in a new process for each host of :mod:`benchmarks.hosts.network`. Each has one
thread for its kernels, and a core of its own if there are enough; a sync's background threads share that core. A free
link is the loopback. Only the other links need root. The machine must be idle.

The rows take turns in each round, and the tables show the medians over the rounds. A run times whole periods after a
warm-up of more than one period, which leaves out compilation. ``lean_at_first`` is the first stage of ``lean``, and
``lean`` is its last. Presets with a period above 48 steps get one of 48. At 10 Mbit/s or less, the link sets most step
times, so a run times only a sixth of the steps.

Writes the measurements (``.json``) and appends a row (``.jsonl``) after each run. At the end it writes tables (``.md``)
and a plot (``.png``). ``--report`` reads either kind of measurements.
"""

import argparse
import os
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import product
from math import ceil
from pathlib import Path

from tqdm import tqdm

from benchmarks.hosts.network import FAST, Network, running
from benchmarks.hosts.processes import preload
from benchmarks.result_rows import append_row
from benchmarks.stamp import stamp
from benchmarks.step_time import papers, report
from benchmarks.step_time.models import MODELS
from benchmarks.step_time.timing import ALONE, Run, Timing, measure, row_named
from lightning_slowmo.costs.quantities import bandwidth

ROWS = "ddp", "ddp_fp16", "ddp_powersgd_rank_4", "slowmo", "lean_at_first", "lean"
RATES = None, 1e9, 1e8


def link(text: str) -> float | None:
    """Parse a bandwidth, or return None for ``free``."""
    return None if text == "free" else bandwidth(text)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.step_time", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--models", nargs="+", choices=MODELS, default=["tiny_gpt", "gpt_10m", "resnet18"])
    add(
        "--rate", nargs="+", type=link, help="bandwidths (default: free 1gbit 100mbit; for the papers, 1gbit to 10mbit)"
    )
    add("--strategies", nargs="+", default=ROWS, metavar="ROW", help=f"presets, configurations, or {', '.join(ROWS)}")
    add("--hosts", type=int, default=2, help="number of hosts, with one worker each")
    add("--papers", action="store_true", help="take the model, links, rows and hosts that test the papers' claims")
    add("--rounds", type=int, default=3, help="runs per model, link and row")
    add("--steps", type=int, help="the fewest steps that a run times (default: the model's)")
    add("--report", nargs="+", type=Path, metavar="JSON", help="measure nothing, and report these earlier measurements")
    add("--out", type=Path, default=Path("step_time"), help="output path, without a suffix")
    given = parser.parse_args(arguments)
    for name, least in {"hosts": 2, "rounds": 1, "steps": 1}.items():
        if getattr(given, name) is not None and getattr(given, name) < least:
            parser.error(f"--{name} must be at least {least}.")
    for path in (*(given.report or ()), given.out.parent):
        if not path.exists():
            parser.error(f"{path} does not exist.")
    for name in given.strategies:
        try:
            row_named(name)
        except (SyntaxError, TypeError, ValueError) as error:
            parser.error(f"--strategies {name}: {error}")
    return given


def planned_runs(given: argparse.Namespace) -> list[Run]:
    """Return the runs in their order: the rows take turns in each round."""
    models, rates, rows_by_hosts = given.models, given.rate or RATES, {given.hosts: [ALONE, *given.strategies]}
    if given.papers:
        models, rates, rows_by_hosts = [papers.MODEL], given.rate or papers.RATES, papers.rows_by_hosts()
    runs = []
    for model, rate, hosts, _ in product(models, rates, rows_by_hosts, range(given.rounds)):
        steps = given.steps or ceil(MODELS[model].steps / (6 if rate and rate <= 1e7 else 1))
        cores = min(hosts, len(os.sched_getaffinity(0)))
        runs += [Run(model, hosts, cores, rate, row, steps) for row in dict.fromkeys(rows_by_hosts[hosts])]
    return runs


def measure_all(given: argparse.Namespace) -> list[Timing]:
    """Time every row on every model and link, and save the measurements after each run."""
    runs = planned_runs(given)
    needs_network = any(run.rate for run in runs)
    network = Network(max(run.hosts for run in runs), FAST) if needs_network else None
    timings = []
    with running(network) if network else nullcontext():
        for run in (bar := tqdm(runs, unit="run", dynamic_ncols=True)):
            bar.set_description(f"{run.model}, {report.link_name(run.rate)}, {run.row}")
            timings.append(measure(run, network))
            append_row(given.out.with_suffix(".jsonl"), report.row_of(timings[-1]))
            report.save(timings, given.out.with_suffix(".json"))
    return timings


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure or load the timings, and write the tables and the plot."""
    given = parse(arguments)
    timings = [timing for path in given.report for timing in report.load(path)] if given.report else measure_all(given)
    report.save(timings, given.out.with_suffix(".json"))
    text = report.markdown(timings)
    if given.papers:
        text = f"## The papers' claims\n\n{papers.markdown(timings)}\n{text}"
    if not given.report:  # saved timings may be of any version
        text += stamp()
    given.out.with_suffix(".md").write_text(text)
    draw = papers.draw if given.papers else report.draw
    draw(timings, given.out.with_suffix(".png"))
    print(text)


if __name__ == "__main__":
    preload("benchmarks.step_time.timing")
    main()
