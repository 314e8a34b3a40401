"""Follows which saves of a ``ModelCheckpoint`` with ``every_n_train_steps`` are due, and makes up for missed ones.

Patches the callback's period and its flag for a deferred save, during a save that makes up for a missed one.
"""

from collections.abc import Callable
from math import gcd
from typing import Any, override

from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.typed_bases import Trainer


class StepSaver:
    """One such callback during a fit with manual optimization.

    Lightning saves only when ``global_step`` is a multiple of the period after a batch. With several steps per batch,
    a rank that has skipped one may pass over all further multiples.

    Attributes:
        hook: runs the callback's ``on_train_batch_end`` with the arguments of the latest batch, if that has ended.
        served: the ``global_step`` at which all ranks have last run that hook, or a deferred save, together.
    """

    def __init__(self, callback: Any, trainer: Trainer) -> None:
        self._callback, self._trainer, self._period = callback, trainer, callback._every_n_train_steps
        self.hook: Callable[[], None] | None = None
        self.served = self._last_multiple = trainer.global_step
        self._most_steps_per_batch = self._latest_steps = 1

    @property
    def is_due(self) -> bool:
        """Whether Lightning would save at this ``global_step``, or defer the save."""
        return self._trainer.global_step % self._period == 0

    @property
    def is_overdue(self) -> bool:
        """Whether ``global_step`` has reached or passed a multiple at which the ranks have not saved."""
        return self._trainer.global_step // self._period > self.served // self._period

    @property
    def has_metric(self) -> bool:
        """Whether the metric that the callback monitors, if any, has been logged."""
        return self._callback.monitor in (None, "step", "epoch", *self._trainer.callback_metrics)

    @property
    def needs_all_ranks(self) -> bool:
        """Whether a save that is due takes place now. Lightning defers it if the monitored metric is missing."""
        return self.has_metric and not self._callback._should_skip_saving_checkpoint(self._trainer)

    @property
    def may_defer(self) -> bool:
        """Whether the callback would make a deferred save at the end of a validation."""
        return bool(self._callback.monitor) and not self._callback._should_save_on_train_epoch_end(self._trainer)

    @property
    def has_deferred(self) -> bool:
        """Whether this rank has deferred a save."""
        return bool(self._callback._defer_save_until_validation)

    def defer(self) -> None:
        """Save at the end of the validation that has begun."""
        self._callback._defer_save_until_validation, self.served = True, self._trainer.global_step

    def save(self) -> None:
        """Collective: run the hook as if ``global_step``, which all ranks must share, were a multiple of the period."""
        assert self.hook is not None
        self.served, patches = self._trainer.global_step, Patches()
        if not self.is_due:
            patches.set(self._callback, "_every_n_train_steps", _DividesAll(self._period))
        with patches:
            self.hook()

    def has_stopped(self, steps_in_batch: int) -> bool:
        """Return whether ``global_step`` has passed over multiples that it would reach without a skipped step.

        That is so if batches with these steps never end at a multiple again, or if it has passed over more multiples
        than any regular count of steps does.
        """
        step = self._trainer.global_step
        is_steady, self._latest_steps = steps_in_batch == self._latest_steps, steps_in_batch
        self._most_steps_per_batch = max(self._most_steps_per_batch, steps_in_batch)
        self._last_multiple = step if self.is_due else max(self._last_multiple, self.served)
        passed = step // self._period - self._last_multiple // self._period
        never_again = is_steady and steps_in_batch > 0 and step % gcd(steps_in_batch, self._period) > 0
        return passed > (0 if never_again else self._most_steps_per_batch)


class _DividesAll(int):
    """A period that divides every step. It keeps its value, which is part of the key of the callback's saved state."""

    @override
    def __rmod__(self, step: int) -> int:
        return 0
