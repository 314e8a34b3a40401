"""Turns a finished run into a result row: one flat line of JSON, from which the published tables are generated."""

import json
import shlex
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from recipes.configuration import paper
from recipes.configuration.composition import settings_of
from recipes.configuration.inventory import described
from recipes.configuration.overrides import repeatable, shorten_path
from recipes.configuration.simulated import INERT
from recipes.configuration.tables import composed
from recipes.report import parts
from recipes.report.runs import Group, Run, changed
from recipes.storage.record import SWEPT, Record

FILE = "rows.jsonl"

ARITHMETIC = {"trainer.precision", "trainer.accumulate_grad_batches", "data.batch_size", "data.max_tokens"}
"""The settings that may differ from a paper's cluster, but still change a result."""

PLACEMENT = (paper.EXECUTION_KEYS - ARITHMETIC) | {f"strategy.{name}" for name in (*INERT, "workers")}
"""The settings that only say where and how fast a run is computed."""

CHOICES = ("data", "model", "strategy", "metric")
"""The overrides that a report shows in places of their own, and a row among its settings."""


def is_built_in(record: Record) -> bool:
    """Return whether a run is of one of the experiments in ``conf/``."""
    return paper.has_experiment(record.experiment)


def as_lines(records: Iterable[Record]) -> str:
    """Return the rows of some runs as JSON Lines."""
    return "".join(json.dumps(row_of(record), ensure_ascii=False) + "\n" for record in records)


def row_of(record: Record) -> dict[str, Any]:
    """Return what a run has trained, its final metrics, and the code, the device and the time of its training."""
    table, _, strategy = str(record.experiment).rpartition("/")
    tuned = paper._tuned(record.experiment, record.settings or {}) if record.paper else {}
    deviations = Group((Run(Path(), record, {}),)).departures
    of_paper = {} if deviations else record.paper or {}
    finished = datetime.fromtimestamp(record.finished, UTC) if record.finished else None
    arguments = [_without_folders(word) for word in repeatable([*record.options, *record.overrides])]
    columns = "model", "data", "parameters", "workers", "steps", "metric", "value", "mb_sent", "payload_mb", "seconds"
    return {
        "table": table,
        "strategy": strategy,
        "settings": " ".join([*sorted(_changes(record, tuned)), *parts.phrases(record)]),
        "tuned": " ".join(f"{key}={value}" for key, value in sorted(tuned.items())),
        "shortened": _is_shortened(record),
        "deviations": ", ".join(deviations),
        "inventory": described(record.inventory) if record.inventory else None,
        **{column: getattr(record, column) for column in columns},
        **record.metrics,
        "paper_value": of_paper.get("value"),
        "paper_metric": (record.paper or {}).get("metric"),
        "seed": record.seed,
        "device": record.device,
        "machine": record.device,
        "finished": finished.isoformat(timespec="seconds") if finished else None,
        "commit": record.versions.get("code"),
        "version": record.versions.get("lightning_slowmo"),
        "torch": record.versions.get("torch"),
        "command": shlex.join(["slowmo-train", *arguments]),
    }


def _changes(record: Record, tuned: Mapping[str, Any]) -> set[str]:
    """Return how a run differs from the built-in experiment, as ``key=value``, without its tuned values.

    Comparing settings also finds an edited config file. Where there are none to compare, the overrides stand for them.
    """
    if record.settings is None or not is_built_in(record):
        given = {word: word.lstrip("+").partition("=")[0] for word in record.overrides}
        hidden = [word for word, key in given.items() if key in CHOICES or key.endswith(SWEPT)]
        return {*changed(record.overrides), *hidden}
    config, theirs = _experiment(record.experiment), settings_of([f"experiment={record.experiment}"])
    other = paper._changed(paper._with_algorithm(record.settings), paper._with_algorithm(theirs))
    found = {key: value for key, value in other.items() if not _is_placement(key) and key not in tuned}
    if record.workers != (theirs.get("strategy.workers") or paper.workers_of(theirs)):
        found["workers"] = record.workers
    own = {"data": record.data, "model": record.model, "strategy": record.label, "metric": record.metric}
    chosen = {**config.hydra.runtime.choices, "metric": config.metric}
    found |= {name: own[name] for name in CHOICES if own[name] != chosen[name]}
    return {_without_folders(f"{key}={value}") for key, value in found.items()}


def _is_placement(key: str) -> bool:
    """Return whether a setting is one of ``PLACEMENT``, or a part of one, such as ``strategy.timeout.minutes``."""
    return any(f"{key}.".startswith(f"{each}.") for each in PLACEMENT)


def _is_shortened(record: Record) -> bool:
    """Return whether a run has skipped batches of its epochs, or has ended before its built-in experiment would."""
    if not is_built_in(record):
        return False
    trainer = _experiment(record.experiment).trainer
    limit = (record.settings or {}).get("trainer.limit_train_batches")
    is_whole_epoch = limit is None or (isinstance(limit, float) and limit == 1)  # Lightning reads 1 as one batch
    if not is_whole_epoch and limit != trainer.limit_train_batches:
        return True
    return not (0 < trainer.max_epochs <= record.epochs or 0 < trainer.max_steps <= record.steps)


@cache
def _experiment(name: str) -> DictConfig:
    return composed(name)


def _without_folders(argument: str) -> str:
    """Return an argument without the folders of an absolute path, which are the sender's own affair."""
    key, equals, value = argument.partition("=")
    return f"{key}{equals}{shorten_path(value)}"
