"""Continues a run from the fraction of training that is done, when it resumes with other steps per epoch.

A schedule keeps the length that it had in the run's first part. Its steps that are left are spread evenly over the
optimizer steps that are left: with twice the workers, a run of epochs takes two of the schedule's steps at a time.

Patches ``Trainer.estimated_stepping_batches``, the module's ``lr_scheduler_step``, and the epoch loop's counts of
batches.
"""

import math
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import patch

import lightning as L
from lightning_utilities.core.rank_zero import rank_zero_only, rank_zero_warn

from recipes.configuration.settings import differing
from recipes.storage.migrations import history

KEY = "pace"
"""Checkpoint key of the attributes in :data:`SAVED`."""

SAVED = ("first_steps_per_epoch", "_batches", "_steps_per_epoch", "_position", "_pace")

SIZES = (
    *("data.", "strategy.workers", "strategy.processes_per_worker", "strategy.tensor_parallel_size"),
    *("trainer.devices", "trainer.num_nodes", "trainer.accumulate_grad_batches", "trainer.limit_train_batches"),
)
"""Prefixes of the settings that determine the steps per epoch."""

RATES = ("optimizer.", "schedule.", "model.", "trainer.max_")
"""Prefixes of the settings that are meant to change the learning rate."""


class KeepPace(L.Callback):
    """Keeps the position in the schedule and in the epoch, and prints the learning rate before and after a change.

    Args:
        checkpoint: the checkpoint to resume from, if it can be read before the fit: a sharded strategy builds its
            schedulers before it loads one.
        had: the settings that the checkpoint was trained with.
        changed: the keys of those that this run changes.
        wanted: this run's settings, to find the changes since a checkpoint that only Lightning can read, as at a URL.

    Attributes:
        first_steps_per_epoch: the steps per epoch in which the schedule counts; None until they are known.
    """

    _reads_weights = False

    def __init__(
        self,
        checkpoint: Mapping[str, Any] | None,
        had: Mapping[str, Any] | None,
        changed: Collection[str],
        wanted: Mapping[str, Any] | None = None,
    ) -> None:
        self.first_steps_per_epoch: int | None = None
        self._batches: int | None = None  # of an epoch
        self._steps_per_epoch: int | None = None
        self._position: tuple[int, int] | None = None  # an optimizer step, and the schedule's step at that time
        self._pace = (1, 1)  # the schedule's steps and the optimizer steps from there to the end
        self._had, self._changed, self._wanted = had or {}, changed, wanted
        self._rate_before: float | None = None
        self._notice = ""
        self._patches = ExitStack()
        if checkpoint is not None:
            self._read(checkpoint)

    def _read(self, checkpoint: Mapping[str, Any]) -> None:
        if KEY in checkpoint:
            vars(self).update(checkpoint[KEY])
        elif any(key.startswith(SIZES) for key in self._changed):
            self._batches, self._steps_per_epoch = history.epoch_lengths(checkpoint, self._had)
            self.first_steps_per_epoch = self._steps_per_epoch

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Read the lengths and the position."""
        if not self._had and self._wanted and (saved := history.of_checkpoint(checkpoint, None, None)):
            self._had = saved["settings"]
            self._changed = differing(self._had, self._wanted)
        self._read(checkpoint)

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the lengths and the position."""
        checkpoint[KEY] = {name: getattr(self, name) for name in SAVED}

    def setup(self, trainer: Any, pl_module: L.LightningModule, stage: str) -> None:
        """Make ``trainer.estimated_stepping_batches`` the schedule's length while the schedulers are built."""
        if stage != "fit" or not pl_module.automatic_optimization:
            return
        estimate = type(trainer).estimated_stepping_batches.fget
        length = property(lambda trainer: self._length(trainer, estimate(trainer)))
        self._patches.enter_context(patch.object(type(trainer), "estimated_stepping_batches", length))

    def _length(self, trainer: Any, otherwise: float) -> float:
        """Return the schedule's steps: those that the Trainer's limits would have given in the run's first part."""
        if self.first_steps_per_epoch is None or trainer.max_epochs == -1:
            return otherwise
        steps = self.first_steps_per_epoch * max(trainer.max_epochs, 1)
        return steps if trainer.max_steps == -1 else min(steps, trainer.max_steps)

    def on_fit_start(self, *_: Any) -> None:
        """Restore the Trainer."""
        self._patches.close()

    def on_train_end(self, *_: Any) -> None:
        """Restore the module."""
        self._patches.close()

    def on_exception(self, *_: Any) -> None:
        """Restore the Trainer and the module."""
        self._patches.close()

    def on_train_start(self, trainer: Any, pl_module: L.LightningModule) -> None:
        """Compare the length of an epoch with the checkpoint's, and set the schedule's pace."""
        if trainer.global_step and trainer.optimizers:
            self._rate_before = float(trainer.optimizers[0].param_groups[0]["lr"])
        has_fixed_epochs = not trainer.reload_dataloaders_every_n_epochs and not getattr(trainer.strategy, "elastic", 0)
        if trainer.num_training_batches == math.inf or not has_fixed_epochs:
            return
        batches_before, steps_before = self._batches, self._steps_per_epoch
        self._batches = int(trainer.num_training_batches)
        self._steps_per_epoch = math.ceil(self._batches / trainer.accumulate_grad_batches)
        self.first_steps_per_epoch = self.first_steps_per_epoch or self._steps_per_epoch
        if batches_before and (batches_before, steps_before) != (self._batches, self._steps_per_epoch):
            _keep_fraction_of_epoch(trainer, batches_before)
        if steps_before and steps_before != self._steps_per_epoch:
            self._notice = f"An epoch has {self._steps_per_epoch:,} steps (was {steps_before:,}). "
        if not self._notice and self._position is None:
            return
        if pl_module.automatic_optimization:
            self._set_pace(trainer)
            paced = partial(self._step, trainer, pl_module.lr_scheduler_step)
            self._patches.enter_context(patch.object(pl_module, "lr_scheduler_step", paced))
        elif trainer.lr_scheduler_configs:
            rank_zero_warn(
                f"{self._notice}The module steps its schedulers itself, so one that counts steps no longer ends with "
                "the run. Compute its position from trainer.current_epoch, or keep the global batch size."
            )

    def _set_pace(self, trainer: Any) -> None:
        """Make the schedule end with the run. A pace that does so already stays, so that a resume is exact."""
        step, left = trainer.global_step, _steps_left(trainer)
        position, length = self._position_at(step), self._length(trainer, trainer.max_steps)
        if self._position is not None and not self._notice and self._position_at(step + left) == length:
            return
        self._position = step, position
        self._pace = (int(length - position), left) if length > position and left > 0 else (1, 1)

    def _position_at(self, step: int) -> int:
        """Return the schedule's step at an optimizer step."""
        (start, position), (of_schedule, of_optimizer) = self._position or (0, 0), self._pace
        return position + (step - start) * of_schedule // of_optimizer

    def _step(self, trainer: Any, step: Callable[[Any, Any], None], scheduler: Any, metric: Any) -> None:
        """Step a scheduler as often as the pace requires. Those that follow epochs or a metric step once."""
        config = next(each for each in trainer.lr_scheduler_configs if each.scheduler is scheduler)
        count = 1
        if config.interval == "step" and not config.reduce_on_plateau:
            before, now = (self._position_at(trainer.global_step - back) for back in (config.frequency, 0))
            count = now // config.frequency - before // config.frequency
        for _ in range(count):
            step(scheduler, metric)

    def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:
        """Before the first resumed step, print the rate if it or the epoch has changed."""
        if self._rate_before is None:
            return
        before, self._rate_before = self._rate_before, None
        rate = float(trainer.optimizers[0].param_groups[0]["lr"])
        if self._notice or rate != before:
            rates = f"The learning rate was {before:.4g} at the checkpoint, and continues at {rate:.4g}."
            rank_zero_only(print)(self._notice + rates, flush=True)
        if not math.isclose(rate, before) and not any(key.startswith(RATES) for key in self._changed):
            rank_zero_warn(
                "The learning rate jumps although no setting of it has changed. Build the schedule from "
                "trainer.estimated_stepping_batches alone, or resume with the checkpoint's global batch size."
            )


def _keep_fraction_of_epoch(trainer: Any, batches_before: int) -> None:
    """Convert the number of the epoch's batches that are done. It is rounded down to a whole optimizer step."""
    progress, batches = trainer.fit_loop.epoch_loop.batch_progress, trainer.num_training_batches
    counts = progress.current
    done = batches if progress.is_last_batch else counts.processed * batches // batches_before
    if done < batches:
        done -= done % trainer.accumulate_grad_batches
    shift = done - counts.processed
    for name in ("ready", "started", "processed", "completed"):
        setattr(counts, name, getattr(counts, name) + shift)


def _steps_left(trainer: Any) -> int:
    """Return the optimizer steps of a resumed run, before its first batch; 0 if only a callback ends it."""
    batches, epochs = trainer.fit_loop.epoch_loop.batch_progress, trainer.fit_loop.epoch_progress.current
    per_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    limits = [] if trainer.max_steps == -1 else [trainer.max_steps - trainer.global_step]
    if trainer.max_epochs != -1 and batches.is_last_batch:
        limits.append((trainer.max_epochs - epochs.started) * per_epoch)
    elif trainer.max_epochs != -1:
        done = batches.current.processed // trainer.accumulate_grad_batches
        limits.append((trainer.max_epochs - epochs.processed) * per_epoch - done)
    return min(limits, default=0)
