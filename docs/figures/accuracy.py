"""The tables of accuracy at equal numbers of steps."""

import re
from collections.abc import Mapping, Sequence
from math import isclose, isfinite

from benchmarks.accuracy.rows import TABLES, TEN
from benchmarks.result_rows import Row, grouped
from docs.figures.recipe_runs import published
from docs.figures.tables import (
    by_seed,
    estimate,
    in_percent,
    load,
    markdown,
    mean,
    paired,
    sources,
    sources_of_means,
    stamped,
    versus,
)

OVER_ADAM = "allreduce_adam", "apmsqueeze"
QUANTIZED = "quantized", "quantized, 8 bits"
ROUNDINGS = "quantized", "quantized, 4 bits", "quantized, 8 bits"


# The end of training --------------------------------------------------------------------------------------------------


def end_of_training() -> str:
    """Return each preset's accuracy, loss and bytes in ``cifar10_long``, against those with the same optimizer."""
    rows = published("accuracy/cifar10_long", settings="")
    runs, lines = grouped(rows, "strategy"), []
    for name in sorted(runs, key=lambda name: (name in OVER_ADAM, -estimate(runs[name], "value").mean)):
        own = runs[name]
        if name in OVER_ADAM:
            differences = [versus(own, runs["allreduce_adam"], "value", 2), ""]
        else:
            differences = [versus(own, runs[baseline], "value", 2) for baseline in ("allreduce", "quantized")]
        costs = mean(own, "train/epoch_loss", 3), mean(own, "mb_sent", 0, interval=False)
        lines.append((f"`{name}`", mean(own, "value", 2, interval=False), *differences, *costs))
    headings = "row", "test accuracy, %", "vs. all-reduce", "vs. `quantized`", "training loss", "MB sent per worker"
    return stamped(markdown(headings, lines), sources_of_means(runs.values(), "value", "train/epoch_loss", "mb_sent"))


def other_settings() -> str:
    """Return the runs of ``cifar10_long`` with a changed setting, against those with the defaults."""
    rows = published("accuracy/cifar10_long")
    runs, lines, shown = grouped(rows, "strategy", "settings"), [], []
    for (name, settings), own in sorted(runs.items()):
        if settings:
            short = re.sub(r"\S*strategy\.algorithm\.", "", settings)
            differences = (versus(own, runs[baseline, ""], "value", 2) for baseline in (name, "allreduce"))
            costs = mean(own, "train/epoch_loss", 3, interval=False), mean(own, "mb_sent", 0, interval=False)
            lines.append((f"`{name}`, `{short}`", *differences, *costs))
            shown += sources(*(paired(own, runs[baseline, ""], "value") for baseline in (name, "allreduce")))
            shown += sources_of_means([own], "train/epoch_loss", "mb_sent")
    return stamped(markdown(("row", "vs. its default", "vs. all-reduce", "training loss", "MB sent"), lines), shown)


# The small tasks ------------------------------------------------------------------------------------------------------


def task_rows(task: str, factor: float = 1, **changes: object) -> list[Row]:
    """Return a task's runs at a multiple of its rate, with its own workers and steps unless ``changes`` has others."""
    table = TABLES[task]
    where = {"workers": table.training.workers, "steps": table.training.steps, "held_out": False} | changes

    def has_rate(row: Row) -> bool:
        optimizer = table.rows.get(row["strategy"], table.rows["ddp"]).inner
        return isclose(row["lr"], factor * table.rates[optimizer])

    return [row for row in load("accuracy/tasks", task=task, **where) if has_rate(row)]


def _digits(task: str) -> int:
    return 2 if task.startswith("images") else {"recommender": 4, "new_token": 6}.get(task, 3)


def _against_ddp(heading: str, settings: Mapping[str, list[Row]], strategies: Sequence[str]) -> str:
    """Return a line per setting with DDP's result, each strategy's difference to it, and the range of their seeds."""
    lines, shown = [], []
    for label, rows in settings.items():
        runs, digits = grouped(rows, "strategy"), _digits(rows[0]["task"])
        cells, seeds = dict.fromkeys(strategies, ""), []
        for name in strategies:
            if found := paired(runs.get(name, []), runs["ddp"], "value"):
                cells[name] = versus(runs[name], runs["ddp"], "value", digits)
                seeds.append(found.seeds)
                shown += sources(found)
        shown += sources(estimate(runs["ddp"], "value"))
        counts = " to ".join(map(str, sorted({min(seeds), max(seeds)})))
        lines.append((label, mean(runs["ddp"], "value", digits, interval=False), *cells.values(), counts))
    return stamped(markdown((heading, *map(as_code, ("ddp", *strategies)), "seeds"), lines), shown)


def as_code(strategy: str) -> str:
    """Format the preset with which a row's name starts as code."""
    return re.sub(r"^\w+", r"`\g<0>`", strategy)


def _tasks(*tasks: str, factor: float = 1) -> dict[str, list[Row]]:
    return {f"`{task}`": task_rows(task, factor) for task in tasks}


def ten_tasks() -> str:
    """Return ``quantized`` and ``lean`` in each task."""
    return _against_ddp("task", _tasks(*TEN), (*ROUNDINGS, "lean"))


def over_muon() -> str:
    """Return each strategy's loss above DDP's where all run over Muon, and under skipped spikes."""
    settings = {
        "`characters_muon`": task_rows("characters_muon"),
        "`pretraining_muon`, one seed": task_rows("pretraining_muon"),
        "`burgers_muon`": task_rows("burgers_muon"),
        "`burgers_muon`, a quarter of the rate": task_rows("burgers_muon", 0.25),
        "`burgers_spikes`, over Adam": task_rows("burgers_spikes"),
    }
    strategies, lines, shown = (*ROUNDINGS, "quantized, error feedback", "lean", "slowmo", "slowmo, 3 bits"), [], []
    for label, rows in settings.items():
        runs = grouped(rows, "strategy")
        gaps = (versus(*in_percent(runs.get(name, []), runs["ddp"], "value"), "value", 1) for name in strategies)
        lines.append((label, *gaps))
        shown += sources(*(paired(runs.get(name, []), runs["ddp"], "value") for name in strategies))
    return stamped(markdown(("task", *map(as_code, strategies)), lines), shown)


def disjoint_classes() -> str:
    """Return the task in which each worker has its own class."""
    return _against_ddp("task", _tasks("images_sorted"), (*QUANTIZED, "lean, every 2"))


def workers_over_adamw() -> str:
    """Return the strategies over the number of workers, each at DDP's best rate for that number."""
    factors = {2: 0.5, 8: 1, 32: 1, 64: 2}
    settings = {str(n): task_rows("images_adamw", factor, workers=n) for n, factor in factors.items()}
    return _against_ddp("workers", settings, ("quantized", "lean", "slowmo"))


def workers_over_sgd() -> str:
    """Return the same over SGD, and a tenth of the best rate."""
    points = (8, 1), (32, 4), (64, 4), (32, 0.4)
    settings = {f"{n}, {factor}": task_rows("images_sgd", factor, workers=n) for n, factor in points}
    return _against_ddp("workers, rate factor", settings, ("lean", "lean, half of the rate", "slowmo"))


def drift() -> str:
    """Return the median and the largest drift of each run of local steps, beside its result and DDP's."""
    rows, lines = load("accuracy/drift"), []
    for (task, workers), own in grouped(rows, "task", "workers").items():
        runs, digits = {row["strategy"]: row for row in own}, _digits(task)
        ddp = f"{runs.pop('ddp')['value']:.{digits}f}"
        for name, row in runs.items():
            result = f"{row['value']:.{digits}f}" if isfinite(row["value"]) else "diverged"
            drifts = f"{row['median_drift']:.3f}", f"{row['largest_drift']:.3f}"
            lines.append((f"`{task}`", as_code(name), workers, result, ddp, *drifts))
    headings = "task", "strategy", "workers", "result", "DDP's", "median drift", "largest drift"
    return stamped(markdown(headings, sorted(lines, key=lambda line: line[0]), labels=2), rows)


def shards() -> str:
    """Return the loss of ``lean`` with whole models, and what sharding adds to it."""
    runs, lines = grouped(load("accuracy/shards"), "task", "steps", "shards"), []
    for (task, steps, count), own in runs.items():
        whole, sharded = ([row | {"loss": row[column]} for row in own] for column in ("whole", "sharded"))
        losses = mean(whole, "loss", 4, interval=False), versus(sharded, whole, "loss", 4)
        lines.append((f"`{task}`", steps, count, *losses, len(by_seed(whole, "loss"))))
    headings = "task", "steps", "shards", "whole models", "on shards", "seeds"
    return stamped(markdown(headings, lines), sources_of_means(runs.values(), "whole"))
