"""Counts the optimizer steps that a module skips on some workers, so that all sync after the same batch."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning_slowmo.engine.skipped_steps import SkippedSteps
from lightning_slowmo.strategies.lightning_patches import Patches, untoggled
from lightning_slowmo.strategies.typed_bases import Trainer

if TYPE_CHECKING:
    from lightning_slowmo.strategies.base import EngineStrategy


class Skipping:
    """Counts a step that only other workers take like one that a gradient scaler skips, during one fit.

    Only a module with manual optimization or its own ``optimizer_step`` can leave out a step. Others are not followed.

    Args:
        strategy: the strategy, whose engines exist.
        trainer: its Trainer.
        patches: collects the replacement of the module's hook.
    """

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer, self._warned = strategy, trainer, False
        self._steps: dict[int, SkippedSteps] = {}  # by worker
        patches.on_undo(self._close)
        self._direct: dict[int, bool] = {}  # by optimizer, whether its steps bypass Lightning's global_step
        self._stepped: set[int] = set()  # the optimizers, in this batch
        self._positions: dict[Any, Any] = {}  # of each scheduler, before this batch
        self._follows_steps: dict[Any, bool] = {}  # whether the training step has advanced it with every step
        module = trainer.lightning_module
        self._has_own_step = type(module).optimizer_step is not strategy.package.LightningModule.optimizer_step
        if self._has_own_step:
            patches.set(module, "optimizer_step", partial(self._step_or_count, module.optimizer_step))

    @property
    def steps(self) -> SkippedSteps | None:
        """The active worker's steps; None unless they are followed."""
        return self._steps.get(self._strategy.active_worker)

    def _open(self) -> None:
        self._steps[self._strategy.active_worker] = SkippedSteps(self._strategy.engine, self._count)

    def _close(self) -> None:
        while self._steps:
            self._steps.popitem()[1].close()

    def start_batch(self) -> None:
        """Collective: begin a batch for all workers in this process."""
        manual = not self._trainer.lightning_module.automatic_optimization  # a hook may change it
        if (manual or self._has_own_step) and not self._steps and self._strategy.engine.workers.size > 1:
            self._strategy.for_each_worker(self._open)
        if manual:
            schedulers = (
                config.scheduler for config in self._strategy.lr_scheduler_configs if not config.reduce_on_plateau
            )
            self._stepped, self._positions = set(), {each: getattr(each, "last_epoch", None) for each in schedulers}
            for steps in self._steps.values():
                self._start(steps)

    def _start(self, steps: SkippedSteps) -> None:
        steps.start_batch(self._trainer.current_epoch, self._trainer.fit_loop.epoch_loop._num_ready_batches_reached())

    def before_step(self, index: int, direct: bool) -> None:
        """Note an optimizer's step; ``direct`` if the module calls the optimizer without Lightning's wrapper."""
        self._direct[index] = direct
        self._stepped.add(index)
        if self.steps:
            self.steps.before_step(index)

    def after_training_step(self) -> None:
        """Count the active worker's missing steps, also in ``global_step``, from which Lightning saves and stops."""
        skipped = []
        if self.steps:
            saves_by_step = any(getattr(each, "_every_n_train_steps", 0) for each in self._trainer.checkpoint_callbacks)
            skipped = self.steps.end_batch(ask=saves_by_step or self.steps.may_have_skipped())
        self._align_schedulers(skipped)
        for index in skipped:
            self._warn()
            if not self._direct.get(index, index >= len(self._strategy.optimizers)):
                progress = self._trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress
                progress.increment_ready()
                progress.increment_completed()

    def _align_schedulers(self, skipped: list[int]) -> None:
        """Step the schedulers that were skipped with their optimizer, so that all workers keep the same rates."""
        indices = {optimizer: index for index, optimizer in enumerate(self._strategy.optimizers)}
        for scheduler, before in self._positions.items():
            index, advanced = indices.get(scheduler.optimizer), getattr(scheduler, "last_epoch", None) != before
            if index in self._stepped:
                self._follows_steps[scheduler] = advanced and self._follows_steps.get(scheduler, True)
            elif index in skipped and not advanced and self._follows_steps.get(scheduler):
                scheduler.step()

    def _step_or_count(self, optimizer_step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run the module's ``optimizer_step``. Lightning advances ``global_step`` and the schedule in any case."""
        steps = self.steps if self._trainer.lightning_module.automatic_optimization else None
        if steps:
            self._start(steps)
        optimizer_step(*args, **kwargs)
        if steps:
            steps.end_batch()

    def _count(self, index: int) -> None:
        with untoggled(self._trainer.lightning_module):
            self._strategy.engine._skip_step(index)
        self._strategy._count_step(index)

    def _warn(self) -> None:
        if not self._warned:
            self._warned = True
            warnings.warn(
                f"Rank {self._strategy.own_rank} has skipped an optimizer step at global_step "
                f"{self._trainer.global_step}. It counts towards sync_every and global_step, because another "
                "worker, which has its own gradient, has taken it.",
                stacklevel=2,
            )
