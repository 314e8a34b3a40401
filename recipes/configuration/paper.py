"""Lists how a run deviates from its experiment's config. Reports show a paper's figure only if it does not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hydra.errors import MissingConfigException

from recipes.configuration.replaced import DDP
from recipes.reproduce.jobs import settings_of
from recipes.storage.record import default_of

EXECUTION_KEYS = {
    *("trainer.accelerator", "trainer.num_nodes", "trainer.devices", "trainer.precision", "trainer.benchmark"),
    *("trainer.accumulate_grad_batches", "trainer.deterministic", "trainer.num_sanity_val_steps"),
    *("trainer.check_val_every_n_epoch", "trainer.val_check_interval"),
    *("data.root", "data.batch_size", "data.max_tokens", "data.test_batch_size", "data.test_max_tokens"),
    *("model.channels_last", "model.compile", "model.capture", "optimizer.fused", "optimizer.foreach"),
}
"""Settings that only affect how and where a run is computed. The global batch size is compared separately."""

EVERY_STEP = "lightning_slowmo.AllReduce"
"""The algorithm whose result does not depend on the number of workers, given the global batch size."""

MAX_LISTED = 4
"""Maximum number of deviations that are listed; the others are counted."""


def departures(
    experiment: str | None, settings: Mapping[str, Any], workers: int, options: Sequence[str] = ()
) -> list[str]:
    """Return a phrase for each way in which a run deviates from its experiment; an empty list if it does not.

    Args:
        experiment: file of ``conf/experiment``.
        settings: the run's settings, see :func:`recipes.storage.record.settings`.
        workers: the run's number of workers.
        options: Hydra's own command-line options, such as ``--config-dir=mine``.
    """
    if experiment is None:
        return []
    try:
        theirs = settings_of([*options, f"experiment={experiment}"])
    except MissingConfigException:  # a custom experiment whose file is not on this machine
        return []
    settings, theirs = _with_algorithm(settings), _with_algorithm(theirs)
    found = []
    if workers != (number := workers_of(theirs)) and theirs.get("strategy.algorithm._target_") != EVERY_STEP:
        found.append(f"{workers:,} workers instead of {number:,}")
    if (own_batch := global_batch_size(settings, workers)) != (batch := global_batch_size(theirs, number)):
        found.append(f"global batch size {own_batch:,} instead of {batch:,}")
    for key in {**settings, **theirs}:
        ours, paper = (of.get(key, "null") for of in (settings, theirs))
        matters = key not in EXECUTION_KEYS and (
            not key.startswith("strategy.") or key.startswith("strategy.algorithm.")
        )
        if ours != paper and matters and (key in settings or default_of(theirs, key) is None):  # else a newer option
            found.append(f"{key}={ours} instead of {paper}")
    return found[:MAX_LISTED] + ([f"{len(found) - MAX_LISTED} more"] if len(found) > MAX_LISTED else [])


def _with_algorithm(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings in which DDP names the algorithm that it is equivalent to."""
    if settings.get("strategy._target_") == DDP:
        return {**settings, "strategy.algorithm._target_": EVERY_STEP}
    return dict(settings)


def workers_of(settings: Mapping[str, Any]) -> int:
    """Return an experiment's number of workers on the paper's cluster."""
    return settings["trainer.num_nodes"] * settings["trainer.devices"] // _processes_per_worker(settings)


def global_batch_size(settings: Mapping[str, Any], workers: int) -> int:
    """Return the samples (for translation, tokens) per optimizer step, summed over all workers."""
    each = settings.get("data.batch_size") or settings.get("data.max_tokens") or 0
    return workers * _processes_per_worker(settings) * each * settings.get("trainer.accumulate_grad_batches", 1)


def _processes_per_worker(settings: Mapping[str, Any]) -> int:
    """Return the number of processes per worker."""
    number = settings.get("strategy.processes_per_worker", 1)
    return settings["trainer.devices"] if number == "all" else number
