"""Builds the Trainer that a configuration describes, and adds what tables and resuming need."""

import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import lightning as L
import lightning.pytorch
from hydra.utils import get_object
from omegaconf import DictConfig

from recipes.storage import run_folder
from recipes.storage.checkpoint_io import TrackCheckpoints, write_atomically
from recipes.storage.migrations.folders import trainer_options
from recipes.tracking.logs import in_table
from recipes.training import slurm
from recipes.training.callbacks import CheckResume, EpochLoss, Progress, TransientProgressBar
from recipes.training.loggers import make_loggers
from recipes.training.packages import adopt_callbacks, instantiated_in
from recipes.training.requeue import Requeue
from recipes.training.resume import ExactResume


def make_trainer(
    config: DictConfig, start: run_folder.Plan | None = None, *more: L.Callback, package: ModuleType = lightning.pytorch
) -> L.Trainer:
    """Return the Trainer with its strategy, callbacks and loggers.

    Unless ``trainer.enable_checkpointing`` is set, Lightning's default checkpoint callback is left out.

    Args:
        config: the resolved configuration.
        start: how the run starts in its folder; None for a new run.
        more: callbacks besides those of the configuration.
        package: the Lightning package of the module.
    """
    start, folder = start or run_folder.Plan(config.ckpt_path), config.run.folder
    callbacks, loggers = configured_callbacks(config, package), make_loggers(config, package, start.continues)
    options: dict[str, Any] = {"logger": loggers or False}

    def first(kind: type) -> Any:
        return next((callback for callback in callbacks if isinstance(callback, kind)), None)

    if not first(Progress):
        callbacks.insert(0, Progress())
    callbacks = [
        CheckResume(folder, resumes=bool(start.ckpt_path and Path(start.ckpt_path).exists())),
        TrackCheckpoints(folder, config.get("weights_only", True)),  # before Progress, which then does not time it
        EpochLoss(),  # before a progress bar, which starts to sync the epoch's metrics on rank 0 alone
        *callbacks,
        *more,
        ExactResume(config.seed),
    ]
    if loggers and not first(package.callbacks.LearningRateMonitor):
        callbacks.append(package.callbacks.LearningRateMonitor("step"))
    if config.trainer.get("enable_checkpointing") is None:
        options["enable_checkpointing"] = bool(first(package.callbacks.Checkpoint))
    if slurm.in_job():
        callbacks.append(Requeue(folder, first(Progress)))
        options |= trainer_options(Path(folder))
    if in_table():  # which prints one line per run
        options["enable_progress_bar"] = config.trainer.get("enable_progress_bar") is not False and sys.stdout.isatty()
        if not options["enable_progress_bar"]:
            callbacks = [each for each in callbacks if not isinstance(each, package.callbacks.ProgressBar)]
        elif package is lightning.pytorch and not first(package.callbacks.ProgressBar):
            callbacks.append(TransientProgressBar())
    trainer = configured_trainer(config, package, callbacks, **options)
    write_atomically(trainer.strategy)
    return trainer


def configured_callbacks(config: DictConfig, package: ModuleType) -> list[Any]:
    """Return new instances of the configured callbacks."""
    return [instantiated_in(package, node) for node in (config.callbacks or {}).values()]


def configured_trainer(config: DictConfig, package: ModuleType, callbacks: list[Any], **options: Any) -> L.Trainer:
    """Return the configured Trainer with some options replaced. It shards data unless they are ``shards_itself``."""
    if config.trainer.get("use_distributed_sampler") is None:
        options["use_distributed_sampler"] = not getattr(get_object(config.data._target_), "shards_itself", False)
    if "strategy" not in options:
        options["strategy"] = instantiated_in(package, config.strategy)
    make = instantiated_in(package, config.trainer, _partial_=True)
    return make(callbacks=adopt_callbacks(package, callbacks), **options)
