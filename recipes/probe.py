"""Checks before training that a module logs the run's metric, by running one batch of each stage on a second copy."""

from __future__ import annotations

import difflib
import warnings
from collections.abc import Collection
from typing import Any

import lightning as L
from lightning.pytorch.utilities.model_helpers import is_overridden

from recipes.callbacks import EPOCH_LOSS, from_all_ranks

TRAINER = {
    "limit_val_batches": 1,
    "limit_test_batches": 1,
    "check_val_every_n_epoch": 1,
    "val_check_interval": None,
    "num_sanity_val_steps": 0,
    "log_every_n_steps": 1,
    "min_epochs": None,
    "min_steps": None,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "enable_checkpointing": False,
}
"""Arguments of the probe's Trainer. The length of training stays, as schedules are built from it."""


class OneBatch(L.Callback):
    """Ends training after one batch. Lightning still validates, and calls the hooks at the end of the epoch."""

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Request the stop."""
        trainer.should_stop = True


def can_run(stage: str, model: L.LightningModule, data: L.LightningDataModule) -> bool:
    """Return whether the step and the dataloader of the stage ``"val"`` or ``"test"`` are defined."""
    has_loader = any(is_overridden(f"{stage}_dataloader", owner) for owner in (data, model))
    return has_loader and is_overridden("validation_step" if stage == "val" else "test_step", model)


def probe(trainer: L.Trainer, model: L.LightningModule, data: L.LightningDataModule, metric: str) -> set[str]:
    """Collective: return the names that a module logs. The test runs only if training has not logged ``metric``."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the real run repeats those that concern it
        trainer.fit(model, datamodule=data)
        names = set().union(*from_all_ranks(set(trainer.callback_metrics)))
        if metric not in names and can_run("test", model, data):
            trainer.test(model, datamodule=data, verbose=False)
            names = names.union(*from_all_ranks(set(trainer.callback_metrics)))
    return names


def check_logged(metric: str, names: Collection[str], model: L.LightningModule, data: L.LightningDataModule) -> None:
    """Check that a metric is among the logged names.

    Raises:
        ValueError: with the available names, and the hooks that are missing.
    """
    if metric in (names := [*sorted(names), EPOCH_LOSS]):
        return
    hooks = {"val": "validation_step and val_dataloader", "test": "test_step and test_dataloader"}
    lacks = [f", which needs {hooks[s]}" for s in hooks if metric.startswith(s) and not can_run(s, model, data)]
    (closest,) = difflib.get_close_matches(metric, names, 1, cutoff=0)
    raise ValueError(
        f"{type(model).__name__} does not log metric={metric}{''.join(lacks)}. Choose from {', '.join(names)}, as in "
        f"metric={closest}; a metric that first appears later in training belongs in the module's `logged_metrics`."
    )
