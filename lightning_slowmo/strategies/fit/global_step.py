"""Moves one rank's ``global_step`` under manual optimization, where it counts only that rank's own steps.

Patches the epoch loop's counts of steps during a fit in which steps can be skipped.

A user sees these consequences:

* Per-step schedulers catch up, unless their ``step()`` needs an argument, as that of ``ReduceLROnPlateau`` does. A
  ``OneCycleLR`` stays at its last step. Another scheduler that raises for these extra steps stays where it is, with a
  warning.
* A resume may not be exact if a rank has skipped a step between the last sync and the checkpoint. If every batch has a
  collective, all ranks may then resume with rank 0's scheduler.
* If a rank joins a sync at a collective between its forward and its backward pass, that one backward pass sees the
  changed weights.
"""

import warnings
from collections.abc import Callable

from lightning_slowmo.engine.membership.control import Gathered
from lightning_slowmo.strategies.fit.step_limit import StepLimit
from lightning_slowmo.strategies.lightning.typed_bases import Trainer


class GlobalStep:
    """Lets the Trainer's count of steps follow the other ranks', for good or until the next batch.

    Attributes:
        before_batch: the ``global_step`` at the start of this batch.
        shown: the steps that ``global_step`` includes only until the next batch.
        has_differed: whether the ranks' counts are known to have differed in this run.
        most_adopted: an upper bound on the steps that any rank has adopted for good in this fit.
    """

    def __init__(self, trainer: Trainer, limit: StepLimit, rank: Callable[[], int]) -> None:
        self._trainer, self._limit, self._rank = trainer, limit, rank
        self.before_batch = self.shown = self.most_adopted = 0
        self.has_differed = self._has_warned = False

    def add(self, count: int) -> None:
        """Add steps that this rank has not taken; with a negative count, leave out steps that it has taken."""
        total = self._trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
        total.ready, total.completed = total.ready + count, total.completed + count
        self._limit.uncounted -= count

    def show_highest(self, gathered: Gathered) -> None:
        """Show the highest count in some control messages until :meth:`show_own`, and let them all carry that count."""
        self.has_differed |= len(set(gathered.global_steps)) > 1
        gathered.global_steps[:] = highest = int(gathered.global_steps.max())
        self.shown += highest - self._trainer.global_step
        self.add(highest - self._trainer.global_step)

    def show_own(self) -> None:
        """Undo :meth:`show_highest`."""
        self.add(-self.shown)
        self.shown = 0

    def adopt_highest(self, gathered: Gathered) -> None:
        """Adopt the highest count in some control messages for good, with a warning the first time that adds steps."""
        self.most_adopted += int(gathered.global_steps.max() - gathered.global_steps.min())
        missing, self.shown = int(gathered.global_steps.max()) - self._trainer.global_step, 0
        if missing and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"Rank {self._rank()} has skipped an optimizer step before global_step "
                f"{self._trainer.global_step + missing}. It counts, because another worker, which has its own "
                "gradient, has taken it.",
                stacklevel=2,
            )
        self.add(missing)

    def count_last_steps(self) -> None:
        """Count the steps that this rank has taken back, once they make up all that it has left."""
        missing = self._trainer.max_steps - self._trainer.global_step
        if missing > 0 and self._limit.is_reached and self._limit.is_only_end:
            self.add(missing)
