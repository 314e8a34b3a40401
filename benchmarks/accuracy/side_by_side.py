"""Compare the test metric and communication volume of strategies on small tasks, at equal step counts.

    python -m benchmarks.accuracy.side_by_side --task photos --data images=data/cifar10-jpeg
    python -m benchmarks.accuracy.side_by_side --task new_token --row "mine=IsoLoCo(12, compressor=Uniform(3))"
    python -m benchmarks.accuracy.side_by_side --data data/cifar10-jpeg --rows '^ddp|slowmo' --seeds 1,2,3,4,5

Workers are simulated on one core (:mod:`benchmarks.accuracy.stacked`). The learning rate is tuned on held-out training
data: the grid starts at 0.5, 1 and 2 times the task's base rate, and is extended while the best rate is at its edge.
Each row is then trained and tested with every seed of ``--seeds``. All rows but Muon use ``ddp``'s rate.

Each run writes a ``result.json``: a repeated command skips finished runs, and ``recipes.report`` plots them.
It also appends its row to ``tasks.jsonl``.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import torch

import lightning_slowmo
from benchmarks.accuracy.rows import TABLES, TEN, Row
from benchmarks.accuracy.runs import Runs
from benchmarks.accuracy.table import Line, stamped_markdown
from lightning_slowmo import Algorithm, compression
from recipes.report.runs import shorten_path
from recipes.storage.record import Record
from recipes.storage.sources import GET_CIFAR10_JPEG, GET_MULTI30K

GET_CORPUS = "The published runs read Webster's dictionary, from Debian's package dict-gcide"


def algorithm_of(expression: str) -> Algorithm:
    """Evaluate a Python expression for an algorithm, with the names of ``lightning_slowmo`` in scope."""
    known = {**vars(compression), **vars(lightning_slowmo), "replace": replace}
    try:
        algorithm = eval(expression, known)  # comes from the user's own command line
    except Exception as error:
        raise argparse.ArgumentTypeError(f"{expression} is not an algorithm configuration: {error}") from None
    if not isinstance(algorithm, Algorithm):
        raise argparse.ArgumentTypeError(f"{expression} is not an algorithm configuration")
    return algorithm


def named(text: str) -> tuple[str, Algorithm]:
    """Parse the ``NAME=EXPRESSION`` of ``--row``."""
    name, _, expression = text.partition("=")
    return name, algorithm_of(expression)


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.accuracy.side_by_side",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--task", nargs="+", choices=["ten", *TABLES], default=["images_sgd"], metavar="TASK", help=", ".join(TABLES))
    kinds = (
        "data paths. images=: CIFAR-10 as torchvision's files, a folder or a tar; text=: a text file (one caption per "
        "line for the caption tasks); corpus=: a text file of at least 11 MB; pairs=: a folder with train.en.gz and "
        "train.de.gz. A bare path serves all kinds"
    )
    add("--data", nargs="+", default=[], metavar="KIND=PATH", help=kinds)
    add("--rows", help="run only ddp and the rows that match this regular expression")
    add(
        "--row",
        action="append",
        type=named,
        default=[],
        metavar="NAME=EXPRESSION",
        help="an additional row, such as 'mine=SlowMo(24)'",
    )
    add("--seeds", default="1,2,3", help="comma-separated seeds of the final runs; if empty, only tune")
    add("--tuning", help="seeds of the learning-rate search (default: two or five, from 101)")
    add("--no-search", action="store_true", help="use each task's base learning rate instead of searching")
    add("--held-out", action="store_true", help="score the final runs on held-out training data, to choose settings")
    add("--rate-factor", type=float, default=1.0, help="factor on the learning rate of the final runs")
    add("--workers", type=int, help="number of workers, each with the task's batch size")
    add("--out", type=Path, default=Path("outputs/side_by_side"), help="output folder")
    add("--steps", type=int, help="optimizer steps per run (default: 120 to 800 for the tasks of ten)")
    add("--jobs", type=int, default=1, help="number of parallel processes")
    return parser


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argument_parser()
    a = parser.parse_args(arguments)
    a.task = [name for task in a.task for name in (TEN if task == "ten" else [task])]
    a.paths = {kind: path for kind, _, path in (part.rpartition("=") for part in a.data)}
    for task in a.task:
        kind = TABLES[task].data
        if kind and not a.paths.keys() & {kind, ""}:
            source = {"images": GET_CIFAR10_JPEG, "corpus": GET_CORPUS}.get(kind, GET_MULTI30K)
            parser.error(f"The task {task} needs --data {kind}=PATH. {source}; see docs/recipes/data.md.")
    names = {*(name for task in a.task for name in TABLES[task].rows), *(name for name, _ in a.row)}
    if not any(re.search(a.rows or "", name) for name in names):
        parser.error(f"No row matches {a.rows}. Available rows: {'; '.join(sorted(names))}.")
    return a


@cache
def chosen(arguments: tuple[str, ...]) -> dict[str, Runs]:
    """Return the runs that the command line selects, by task."""
    a, found = parse(arguments), {}
    named = (
        f"{kind}={shorten_path(path)}" if kind else shorten_path(path)
        for kind, _, path in (w.rpartition("=") for w in arguments)
    )
    command = shlex.join(["python", "-m", "benchmarks.accuracy.side_by_side", *named])
    for task in a.task:
        table = TABLES[task]
        inner = table.rows["ddp"].inner
        more = {name: Row(algorithm, inner) for name, algorithm in a.row}
        training = replace(table.training, steps=a.steps or table.training.steps)
        tuning = tuple(map(int, a.tuning.split(","))) if a.tuning else table.tuning
        tuning = () if a.no_search else tuning
        table = replace(table, rows={**table.rows, **more}, training=training)
        found[task] = Runs(task, table, a.paths.get(table.data, a.paths.get("", "")), a.out, tuning, command)
        found[task] = found[task].with_workers(a.workers or training.workers)
    return found


def search(arguments: tuple[str, ...], task: str, name: str) -> None:
    """Tune the learning rate of one row; may run in a pool process."""
    torch.set_num_threads(1)
    chosen(arguments)[task].rate(name)


def final(arguments: tuple[str, ...], task: str, name: str, seed: int) -> Record:
    """Train one row and seed at the tuned learning rate; may run in a pool process."""
    torch.set_num_threads(1)
    runs, given = chosen(arguments)[task], parse(arguments)
    return runs.run(name, given.rate_factor * runs.rate(name), seed, given.held_out)


def main(arguments: Sequence[str] | None = None) -> None:
    """Tune the learning rates, train the final runs, and write the table.

    Args:
        arguments: command-line arguments; None reads ``sys.argv``.
    """
    given = tuple(sys.argv[1:] if arguments is None else arguments)
    a, tasks = parse(given), chosen(given)
    rows = [(t, n) for t, runs in tasks.items() for n in runs.table.rows if n == "ddp" or re.search(a.rows or "", n)]
    rates = dict.fromkeys((t, tasks[t].table.tuned_row(name)) for t, name in rows)
    jobs = [(t, name, seed) for seed in map(int, filter(None, a.seeds.split(","))) for t, name in rows]
    each: Callable[..., Iterable] = map
    with ProcessPoolExecutor(a.jobs) as pool:
        if a.jobs > 1:
            each = pool.map
        list(each(partial(search, given), *zip(*rates, strict=True)))
        records = list(each(partial(final, given), *zip(*jobs, strict=True))) if jobs else []
    found: dict[str, dict[str, dict[int, Record]]] = {}
    for (task, name, seed), record in zip(jobs, records, strict=True):
        found.setdefault(task, {}).setdefault(name, {})[seed] = record
    if found:
        text = stamped_markdown(
            {t: [Line(*row, tasks[t].problem.measure) for row in of.items()] for t, of in found.items()}
        )
        (a.out / "table.md").write_text(text)
        print(text, end="")


if __name__ == "__main__":
    main()
