"""Whether a run is what its experiment's file says: a paper's figure stands only beside such a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hydra.errors import MissingConfigException

from recipes.overrides import quoted
from recipes.record import default_of
from recipes.reproduce.jobs import settings_of

HOW = {
    *("trainer.accelerator", "trainer.num_nodes", "trainer.devices", "trainer.precision", "trainer.benchmark"),
    *("trainer.accumulate_grad_batches", "trainer.deterministic", "trainer.num_sanity_val_steps"),
    *("trainer.check_val_every_n_epoch", "trainer.val_check_interval"),
    *("data.root", "data.batch_size", "data.max_tokens", "data.test_batch_size", "data.test_max_tokens"),
    *("model.channels_last", "model.compile", "model.capture", "optimizer.fused", "optimizer.foreach"),
}
"""Settings that say how and where a run is computed. What workers take together for a step is compared by itself."""

EVERY_STEP = "lightning_slowmo.AllReduce"
"""Averages gradients at every step, so that it does not matter how many workers these are of."""

NAMED = 4
"""How many departures are named; the others are counted."""


def departures(
    experiment: str | None, settings: Mapping[str, Any], workers: int, options: Sequence[str] = ()
) -> list[str]:
    """In what a run is another one than its experiment, in words; nothing if it is the same.

    Args:
        experiment: file of ``conf/experiment``.
        settings: of the run, see :func:`recipes.record.settings`.
        workers: how many it has, or had.
        options: what the command line gave Hydra itself, such as ``--config-dir=mine``.
    """
    if experiment is None:
        return []
    own = [f"file://{Path(word.partition('=')[2]).absolute()}" for word in options if word.startswith("--config-dir=")]
    search_path = f"hydra.searchpath=[{','.join(map(quoted, own))}]"
    try:
        theirs = settings_of([f"experiment={experiment}", *([search_path] if own else [])])
    except MissingConfigException:  # somebody's own, whose file is not here
        return []
    found = []
    if workers != (number := workers_of(theirs)) and theirs.get("strategy.algorithm._target_") != EVERY_STEP:
        found.append(f"{workers:,} workers for {number:,}")
    if (own_batch := together(settings, workers)) != (batch := together(theirs, number)):
        found.append(f"{own_batch:,} examples in a step for {batch:,}")
    for key in {**settings, **theirs}:
        ours, paper = (of.get(key, "null") for of in (settings, theirs))
        matters = key not in HOW and (not key.startswith("strategy.") or key.startswith("strategy.algorithm."))
        if ours != paper and matters and (key in settings or default_of(theirs, key) is None):  # else it came later
            found.append(f"{key}={ours} for {paper}")
    return found[:NAMED] + ([f"{len(found) - NAMED} more"] if len(found) > NAMED else [])


def workers_of(settings: Mapping[str, Any]) -> int:
    """How many workers an experiment has on its own machines."""
    return settings["trainer.num_nodes"] * settings["trainer.devices"] // _processes_of_one(settings)


def together(settings: Mapping[str, Any], workers: int) -> int:
    """How many examples (of translations: tokens) all workers take for a step."""
    each = settings.get("data.batch_size") or settings.get("data.max_tokens") or 0
    return workers * _processes_of_one(settings) * each * settings.get("trainer.accumulate_grad_batches", 1)


def _processes_of_one(settings: Mapping[str, Any]) -> int:
    """How many processes make up a worker."""
    number = settings.get("strategy.processes_per_worker", 1)
    return settings["trainer.devices"] if number == "all" else number
