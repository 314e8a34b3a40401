"""Keeps a rank's optimizers and schedulers within ``max_steps``, when its ``global_step`` has followed other ranks'.

A scheduler follows an adopted step if its ``last_epoch`` equals its optimizer's steps, and its ``step()`` needs no
argument. Its errors are tolerated for only as many steps as it has adopted. After a resume from a checkpoint
without that count, any of the steps before it may have been adopted.

Patches ``step`` of the optimizers and schedulers through their classes' ``__getattribute__``, so that copies are
unaffected. That lasts for the rest of a fit, once a rank has reached ``max_steps`` before the others, or a scheduler
has followed an adopted step.
"""

import warnings
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR

from lightning_slowmo.communication.connections import SKIP_IDIOM
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.typed_bases import Trainer


class StepLimit:
    """Counts the steps that this rank has really taken, and lets it take none beyond ``max_steps``.

    A rank that has taken them all may still have to run a batch, because a rank that lags behind waits for it in a
    collective of that batch. All hooks then run as usual, but the optimizers and schedulers do not step.

    Attributes:
        uncounted: the steps that this rank has taken, minus its ``global_step``.
    """

    def __init__(self, trainer: Trainer, patches: Patches) -> None:
        self._trainer, self._patches = trainer, patches
        self.uncounted = 0
        self._is_frozen = False
        self._spare_steps: dict[int, int] = {}

    @property
    def taken(self) -> int:
        """The steps that this rank has taken, of those that ``global_step`` counts."""
        return self._trainer.global_step + self.uncounted

    @property
    def is_reached(self) -> bool:
        """Whether this rank has taken all the steps that ``max_steps`` allows."""
        return 0 <= self._trainer.max_steps <= self.taken

    @property
    def is_only_end(self) -> bool:
        """Whether another batch is sure to follow this one unless ``global_step`` reaches ``max_steps``."""
        trainer = self._trainer
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        has_no_batch_left = is_last_epoch and trainer.is_last_batch
        return not (has_no_batch_left or trainer.should_stop or trainer.early_stopping_callbacks)

    def start_batch(self) -> None:
        """Freeze the optimizers and schedulers if this batch would exceed the limit."""
        if self._is_frozen or self.uncounted <= 0 or not self.is_reached:
            return
        self._is_frozen, trainer = True, self._trainer
        for optimizer in trainer.optimizers:
            self._patches.shadow(optimizer, "step", _only_run_closure)
        for config in trainer.lr_scheduler_configs:
            if callable(getattr(config.scheduler, "step", None)):
                self._patches.shadow(config.scheduler, "step", _do_nothing)
        warnings.warn(
            f"Rank {trainer.global_rank} has taken its max_steps={trainer.max_steps} steps, and runs the remaining "
            f"batches without an update, because a rank with fewer steps needs it there. {SKIP_IDIOM}",
            stacklevel=2,
        )

    def advance(self, scheduler: Any, count: int, resumed_at: int) -> None:
        """Step a scheduler for ``count`` adopted steps, and keep these steps from making it raise at its end.

        Args:
            scheduler: one of the Trainer's.
            count: the steps that this rank has just adopted.
            resumed_at: the ``global_step`` at which this fit began. Any of those steps may have been adopted, unless
                the checkpoint has a count of them.
        """
        if id(scheduler) not in self._spare_steps:
            self._guard(scheduler, resumed_at)
        self._spare_steps[id(scheduler)] += count
        for _ in range(count):
            scheduler.step()

    def spare_steps(self) -> list[int | None]:
        """Return how many steps of each scheduler may still fail, or None for one that has followed no adopted step."""
        return [self._spare_steps.get(id(config.scheduler)) for config in self._trainer.lr_scheduler_configs]

    def restore_spare_steps(self, counts: Sequence[int | None]) -> None:
        """Guard the schedulers again after a resume, from the result of :meth:`spare_steps`."""
        for config, count in zip(self._trainer.lr_scheduler_configs, counts, strict=False):
            if count is not None:
                self._guard(config.scheduler, count)

    def _guard(self, scheduler: Any, spare_steps: int) -> None:
        self._spare_steps[id(scheduler)] = spare_steps
        guard = _step_within_cycle if isinstance(scheduler, OneCycleLR) else self._step_or_stay
        self._patches.shadow(scheduler, "step", partial(guard, scheduler, scheduler.step))

    def _step_or_stay(self, scheduler: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Step a scheduler whose end is unknown, and take back as many failed steps as it has adopted.

        A scheduler that fails more often is too short for the rank's own steps, and would fail under DDP too.
        """
        attributes = getattr(scheduler, "__dict__", {})
        before = dict(attributes)
        try:
            return step(*args, **kwargs)
        except Exception as error:
            if not self._spare_steps[id(scheduler)]:
                raise
            self._spare_steps[id(scheduler)] -= 1
            attributes.update(before)
            warnings.warn(
                f"Rank {self._trainer.global_rank}'s {type(scheduler).__name__} is ahead by the steps that this rank "
                f"has skipped, and stays at its last step after raising {error!r}. {SKIP_IDIOM}",
                stacklevel=2,
            )
            return None


def _step_within_cycle(scheduler: OneCycleLR, step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    if scheduler.last_epoch < scheduler.total_steps:
        step(*args, **kwargs)


def _only_run_closure(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
    return closure() if closure else None


def _do_nothing(*_: Any, **__: Any) -> None:
    return None
