"""Checks before training that a module logs the run's metric, by running one batch of each stage on a second copy.

Rank 0 does this alone, before it joins the process group: a failure then leaves no other rank in a collective.
"""

import difflib
import warnings
from collections.abc import Collection
from typing import Any

import lightning as L
import torch.distributed as dist
from omegaconf import DictConfig, OmegaConf

from recipes.training.callbacks import EPOCH_LOSS
from recipes.training.loggers import scratch_loggers
from recipes.training.packages import local_environment, package_of
from recipes.training.ranks import is_first_process
from recipes.training.trainer import configured_callbacks, configured_trainer

TRAINER = {
    "num_nodes": 1,
    "sync_batchnorm": False,
    "profiler": None,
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
    is_overridden = package_of(model).utilities.model_helpers.is_overridden
    has_loader = any(is_overridden(f"{stage}_dataloader", owner) for owner in (data, model))
    return has_loader and is_overridden("validation_step" if stage == "val" else "test_step", model)


def is_possible(config: DictConfig) -> bool:
    """Return whether this process can run the module alone: not if it is sharded, or would sync with other ranks."""
    is_sharded = config.strategy._target_.endswith(("ModelParallelStrategy", "FSDPStrategy", "QSDPStrategy"))
    has_peers = dist.is_initialized() and dist.get_world_size() > 1
    return is_first_process() and not is_sharded and not has_peers


def logged_names(config: DictConfig, model: L.LightningModule, data: L.LightningDataModule) -> set[str] | None:
    """Return the names that a module logs; None, with a warning, if it cannot run outside the real Trainer."""
    package, devices = package_of(model), config.trainer.devices
    options: dict[str, Any] = TRAINER | {"devices": [devices[0]] if OmegaConf.is_list(devices) else 1}
    options["plugins"] = [local_environment(package)]
    if not config.strategy.get("workers"):
        options["strategy"] = "auto"
    left_out = (package.callbacks.Checkpoint, package.callbacks.ProgressBar, package.callbacks.ModelSummary)
    callbacks = [each for each in configured_callbacks(config, package) if not isinstance(each, left_out)]
    try:
        with warnings.catch_warnings(), scratch_loggers(config, package) as logging:
            warnings.simplefilter("ignore")  # the real run repeats those that concern it
            trainer = configured_trainer(config, package, [*callbacks, OneBatch()], **options, **logging)
            return probe(trainer, model, data, config.metric)
    except Exception as error:  # if the fault is the module's, the real run raises it again
        warnings.warn(
            f"The one-batch check of metric={config.metric} failed ({type(error).__name__}: {error}), so training "
            "starts unchecked. To skip the check, list the metric in the module's `logged_metrics`.",
            stacklevel=1,
        )
        return None


def probe(trainer: L.Trainer, model: L.LightningModule, data: L.LightningDataModule, metric: str) -> set[str]:
    """Return the names that a module logs. The test runs only if training has not logged ``metric``."""
    trainer.fit(model, datamodule=data)
    names = set(trainer.callback_metrics)
    if metric not in names and can_run("test", model, data):
        trainer.test(model, datamodule=data, verbose=False)
    return names.union(trainer.callback_metrics)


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
