"""Keeps the learning rates of runs that version 0.10 or earlier started, which miscounted the steps of an epoch.

:func:`recipes.training.schedules.scheduled` takes the length of an epoch from these callbacks, if a Trainer has one.
"""

import math
from collections.abc import Mapping
from typing import Any

import lightning as L
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.settings import EARLIER_WARM_UP, differing, settings


class EndlessWarmUp(L.Callback):
    """Keeps a warm-up in epochs at its first rate, as ``trainer.max_epochs=-1`` did."""

    def earlier_steps_per_epoch(self, trainer: L.Trainer) -> float:
        """Return infinity: the schedule was built before the data were loaded."""
        return math.inf

    def on_train_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Say that the rates are not those of the settings."""
        trainer.print(
            "This run keeps the learning rates with which version 0.10 or earlier started it: its warm-up never ends, "
            "so it trains at schedule.warmup_from times optimizer.lr. A run in a new folder has the warm-up."
        )


class ShortWarmUp(L.Callback):
    """Counts the last, incomplete accumulation of each epoch as a fraction of a step."""

    def earlier_steps_per_epoch(self, trainer: L.Trainer) -> float:
        """Return the batches of an epoch over the batches of a step."""
        return trainer.num_training_batches / trainer.accumulate_grad_batches


def keep_earlier_warm_up(config: DictConfig, had: Mapping[str, Any] | None) -> None:
    """Give a configuration the warm-up of the checkpoint that it resumes from, unless it has other rates anyway.

    Args:
        config: the resolved configuration; it is modified in place.
        had: the settings that the checkpoint was trained with; None for a new run.
    """
    if not had or EARLIER_WARM_UP not in had:
        return
    plain: Any = OmegaConf.to_container(config)
    if any(key == "optimizer.lr" or key.startswith("schedule.") for key in differing(had, settings(plain))):
        return
    OmegaConf.update(config, EARLIER_WARM_UP, had[EARLIER_WARM_UP], force_add=True)
