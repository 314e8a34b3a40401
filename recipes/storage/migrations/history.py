"""Infers the settings and the earlier parts of a run, where its checkpoint or its result does not state them."""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from recipes.configuration.settings import EARLIER_WARM_UP, with_seed
from recipes.storage import run_folder
from recipes.storage.migrations import values
from recipes.storage.record import SWEPT, Part, Record, command_of
from recipes.storage.run_files import MAX_BYTES

KEY = "run_settings"
"""Checkpoint key of the run's settings, command and earlier parts, and of its optimizers' first hyperparameters."""


def of_checkpoint(checkpoint: Mapping[str, Any], path: str | None, beside: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a checkpoint's ``settings``, ``command`` and ``parts`` in today's terms; nothing if they are unknown.

    Checkpoints have the first since 0.11, and the others since 0.12. Before that, their run's configuration stands in.

    Args:
        checkpoint: the checkpoint's content.
        path: its path.
        beside: the configuration of the run in whose folder it lies, if any.
    """
    if KEY in checkpoint:
        saved = values.history_of_run(checkpoint[KEY])
    elif beside:
        saved = {"settings": with_seed(beside)}
    else:
        return {}
    if "parts" in saved:
        return saved
    if beside and _is_same(with_seed(beside), saved["settings"]):
        origin = run_folder.origin(beside)
        return saved | {"parts": [{"checkpoint": origin}] if origin else [], "command": command_of(beside)}
    return saved | {"parts": [], "command": {"checkpoint": path}}


def _is_same(saved: Mapping[str, Any], had: Mapping[str, Any]) -> bool:
    """Compare two stored sets of settings. ``differing`` would import the classes that one of them names."""
    return all(saved.get(key) == had.get(key) for key in {*saved, *had} - {EARLIER_WARM_UP})


def with_earlier_defaults(guessed: dict[str, Any], checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """Return the guessed settings of a checkpoint without any. If the recipes have saved it, that was up to 0.10."""
    return values.settings(guessed, "0.10") if "progress" in checkpoint else guessed


def epoch_lengths(checkpoint: Mapping[str, Any], had: Mapping[str, Any]) -> tuple[int | None, int | None]:
    """Return the batches and the steps of an epoch by Lightning's counters, which are all that 0.11 and earlier saved.

    Within the first epoch they are unknown.
    """
    loop = checkpoint["loops"]["fit_loop"]
    progress, earlier_epochs = loop["epoch_loop.batch_progress"], loop["epoch_progress"]["total"]["started"] - 1
    batches = progress["current"]["processed"]
    if not progress["is_last_batch"]:
        batches = (progress["total"]["processed"] - batches) // earlier_epochs if earlier_epochs > 0 else 0
    return (batches, math.ceil(batches / had.get("trainer.accumulate_grad_batches", 1))) if batches else (None, None)


def with_origin(record: Record, log: Path) -> Record:
    """Return a record of 0.11 or earlier with an unknown first part, if the run of this log has continued another."""
    given = [word.partition("=")[2].strip("'\"") for word in record.overrides if word.startswith("ckpt_path=")]
    if record.parts is not None or not given or given[-1] == "null":
        return record
    where, start = (run_folder.saved_config(log.parent) or {"run": {"folder": log.parent}})["run"], b""
    if log.is_file():
        with log.open("rb") as file:
            start = file.read(MAX_BYTES)
    if run_folder.origin({"ckpt_path": given[-1], "run": where}) or b"Changed since the checkpoint" in start:
        return replace(record, parts=[Part(checkpoint=given[-1])])
    return record


def reconstructed_settings(record: Record, overrides: Iterable[str]) -> dict[str, Any]:
    """Return what identifies a run whose record is too old to have settings, given its overrides that count."""
    numbers = {f"strategy.algorithm.{name}": getattr(record, name) for name in SWEPT}
    algorithm = re.sub(rf"\b({'|'.join(SWEPT)})=[^,()]+", r"\1", record.algorithm)
    given = {key: value for key, _, value in (word.partition("=") for word in overrides)}
    return {"strategy.algorithm": algorithm, "experiment": record.experiment} | numbers | given


def has_runs_with(override: str, row: Path) -> bool:
    """Return whether a table's row has runs with an override, which earlier releases added to every simulated row."""
    return any(
        override in saved["run"]["overrides"]
        for saved in filter(None, map(run_folder.saved_config, row.rglob("seed_*")))
    )
