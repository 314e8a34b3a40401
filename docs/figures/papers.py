"""The tables of the papers' claims at small scale."""

from typing import Any

import yaml

from benchmarks.result_rows import Row, grouped
from docs.figures.accuracy import task_rows
from docs.figures.recipe_runs import published
from docs.figures.tables import ROOT, estimate, load, markdown, mean, sources_of_means, stamped, versus

FULL_TABLES = {"cifar10": "cifar10", "imagenet": "imagenet", "multi30k": "wmt16"}
"""The folders of ``conf/experiment`` with SlowMo's published figures, by the data of a scaled table."""


def _runs(table: str) -> list[Row]:
    return published("papers/runs", table=table, settings="")


def _compared(rows: list[Row], name: str, baseline: str, digits: int = 2) -> tuple[str, str]:
    """Return a strategy's difference to a baseline, and its share of that one's bytes."""
    runs = grouped(rows, "strategy")
    share = 100 * estimate(runs[name], "mb_sent").mean / estimate(runs[baseline], "mb_sent").mean
    return versus(runs[name], runs[baseline], "value", digits), f"{share:.{0 if share >= 10 else 1}f} %"


def _sharded() -> list[Row]:
    """Return the losses and the bytes of the sharding benchmark, which has separate runs for them."""
    losses = [row | {"value": row["loss"]} for row in load("accuracy/sharding", task="loss")]
    return losses + [row | {"mb_sent": row["sent_bytes"] / 1e6} for row in load("speed/sharding", task="time")]


def _beside_baseline(rows: list[Row], name: str, baseline: str, digits: int = 2) -> tuple[str, ...]:
    """Return the baseline's own result, followed by the cells of :func:`_compared`."""
    own = mean(grouped(rows, "strategy")[baseline], "value", digits, interval=False)
    return own, *_compared(rows, name, baseline, digits)


def other_methods() -> str:
    """Return each other paper's method against its baseline."""
    long, captions = published("accuracy/cifar10_long", settings=""), task_rows("captions")
    comparisons = [
        (("QPRSGD", "Local SGD", "CIFAR-10, accuracy"), long, ("qprsgd", "local_sgd"), 2),
        (("SQuARM-SGD", "DDP", "CIFAR-10, accuracy"), long, ("squarm_sgd", "allreduce"), 2),
        (("APMSqueeze", "DDP", "fine-tuning a BERT, loss"), captions, ("apmsqueeze", "ddp"), 3),
        (("QSDP", "FSDP2", "a small GPT, loss"), _sharded(), ("QSDP", "FSDP2"), 3),
    ]
    lines, shown = [], []
    for labels, rows, names, digits in comparisons:
        lines.append((*labels, *_beside_baseline(rows, *names, digits)))
        shown += sources_of_means([grouped(rows, "strategy")[name] for name in names], "value", "mb_sent")
    headings = "method", "baseline", "task and metric", "baseline's result", "difference", "bytes ÷ baseline's"
    return stamped(markdown(headings, lines, labels=3), shown)


def _experiment(table: str, row: str) -> dict[str, Any]:
    return yaml.safe_load((ROOT / "conf" / "experiment" / table / f"{row}.yaml").read_text(encoding="utf-8"))


def _published_gain(table: str, base: str) -> str:
    if not (full := FULL_TABLES.get(table.partition("_")[0])):
        return ""
    before, after = (_experiment(full, name)["paper"]["value"] for name in (base, f"slowmo_{base}"))
    return f"{after - before:+.2f}"


def with_the_papers_batch() -> str:
    """Return the rows of ``cifar10_small_network``, beside the paper's and those with 8 images per worker."""
    runs, small_batch = (grouped(_runs(table), "strategy") for table in ("cifar10_small_network", "cifar10_scaled"))
    lines, shown = [], []
    for name in ("local_sgd", "slowmo_local_sgd", "sgp", "slowmo_sgp", "ar_sgd"):
        own, rate = runs[name], _experiment("cifar10_small_network", name)["optimizer"]["lr"]
        ours = mean(own, "value", 2), versus(own, runs["ar_sgd"], "value", 2), mean(own, "train/epoch_loss", 3)
        others = mean(small_batch[name], "value", 2, interval=False), _experiment("cifar10", name)["paper"]["value"]
        lines.append((f"`{name}`", rate, *ours, others[0], f"{others[1]:.2f}"))
        shown += sources_of_means([own], "value", "train/epoch_loss") + sources_of_means([small_batch[name]], "value")
    headings = "row", "learning rate", "test accuracy, %", "vs. all-reduce", "training loss"
    return stamped(markdown((*headings, "with 8 images, %", "in the paper, %"), lines), shown)


def slow_momentum(*tables: str) -> str:
    """Return what SlowMo adds to the metric and to the training loss of each base algorithm."""
    rows = [row for table in tables for row in _runs(table)]
    runs, lines, shown = grouped(rows, "table", "strategy"), [], []
    for (table, name), base in runs.items():
        if slow := runs.get((table, f"slowmo_{name}")):
            loss = "train_set/loss" if table.startswith("mnist") else "train/epoch_loss"
            metrics = mean(base, "value", 2, interval=False), versus(slow, base, "value", 2)
            losses = mean(base, loss, 4, interval=False), versus(slow, base, loss, 4)
            seeds = estimate(slow, "value").seeds
            lines.append((f"`{table}/{name}`", *metrics, _published_gain(table, name), *losses, seeds))
            shown += sources_of_means([base, slow], "value", loss)
    headings = "base", "test", "with SlowMo", "in the paper", "training loss", "with SlowMo", "seeds"
    return stamped(markdown(headings, lines), shown)


def against(*comparisons: str) -> str:
    """Return a line for each comparison, which is written ``TABLE/ROW:BASELINE``."""
    lines, shown = [], []
    for comparison in comparisons:
        experiment, baseline = comparison.split(":")
        table, name = experiment.split("/")
        rows = _runs(table)
        runs = grouped(rows, "strategy")
        shown += sources_of_means([runs[name], runs[baseline]], "value", "mb_sent")
        value = mean(runs[name], "value", 2, interval=False)
        lines.append((f"`{experiment}`", f"`{baseline}`", value, *_compared(rows, name, baseline)))
    return stamped(markdown(("row", "baseline", "test", "difference", "bytes ÷ baseline's"), lines, labels=2), shown)


def dynamic_bits() -> str:
    """Return DQ-SGD beside fixed bits and the all-reduce. The bits count the scales, too."""
    rows, lines = load("papers/dq_sgd"), []
    runs = sorted(grouped(rows, "settings").items(), key=lambda run: run[1][0]["payload_mb"])
    _, exact = runs[-1]
    for settings, own in runs:
        given = dict(word.removeprefix("strategy.algorithm.").split("=") for word in settings.split())
        if own is exact:
            name, bits = "all-reduce", 32.0
        else:
            is_fixed = given["min_bits"] == given["max_bits"]
            name = f"{given['min_bits']} fixed bits" if is_fixed else f"`dq_sgd`, contraction {given['contraction']}"
            elements = own[0]["parameters"] * own[0]["steps"] * (own[0]["workers"] - 1)
            bits = 8e6 * estimate(own, "payload_mb").mean / elements
        accuracy = mean(own, "value", 2, interval=False), "" if own is exact else versus(own, exact, "value", 2)
        loss = mean(own, "test/loss", 4, interval=False), "" if own is exact else versus(own, exact, "test/loss", 4)
        lines.append((name, f"{bits:.2f}", *accuracy, *loss))
    headings = "row", "bits per element", "test accuracy, %", "vs. all-reduce", "test loss", "vs. all-reduce"
    return stamped(markdown(headings, lines), rows)


def compressed_gossip() -> str:
    """Return each row's accuracies, loss and payload in ``squarm_scaled``."""
    runs, lines = grouped(_runs("squarm_scaled"), "strategy"), []
    columns = "value", "test/own_accuracy", "train/epoch_loss", "payload_mb"
    for name, own in runs.items():
        accuracy, *others = (mean(own, column, 2, interval=False) for column in columns)
        lines.append((f"`{name}`", accuracy, versus(own, runs["all_reduce"], "value", 2), *others))
    headings = "row", "test accuracy, %", "vs. all-reduce", "own models, %", "training loss", "MB of payload"
    return stamped(markdown(headings, lines), sources_of_means(runs.values(), *columns))
