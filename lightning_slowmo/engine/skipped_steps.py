"""Finds the optimizer steps that a training step has left out on this worker alone, such as for a non-finite gradient.

Under DDP all ranks share the gradient, and so skip the same steps. Here the other workers take that step, and sync
after it if it is due, so this worker must count it too. Asking them would make every step wait. A step therefore counts
as skipped if the optimizer's earlier steps predict it after a backward pass, and

* a gradient of the optimizer is not finite, or
* it is the only optimizer, and has stepped in every batch.

Gradient accumulation and optimizers that take turns meet neither condition.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import launch_finite_check
from lightning_slowmo.engine.engine import Engine

TRUSTED_AFTER = 3
"""The number of steps after which an optimizer that has stepped in every batch is expected to continue so."""


class Place(NamedTuple):
    """A point within a batch: its backward passes so far, and the steps and collectives since the last of them."""

    backward_passes: int = 0
    events: int = 0


@dataclass
class StepPattern:
    """The batches in which one optimizer steps.

    Attributes:
        steps: the steps from which the pattern was learned.
        batch: the index of the batch with the last of them; before the first, of the batch that precedes the run.
        interval: the number of batches from one step to the next.
        regular: False once the interval has varied, a batch has had several steps, or one has come in a hook.
        place: the latest place at which a step has come.
    """

    steps: int = 0
    batch: int | None = None
    interval: int = 1
    regular: bool = True
    place: Place | None = None

    def predicts(self, batch: int) -> bool:
        """Return whether the batch with this index has a step."""
        if self.batch is None or not self.regular:
            return False
        return (batch - self.batch) % self.interval == 0 if self.steps else batch == self.batch + 1

    def learn(self, batch: int, ends_epoch: bool) -> None:
        """Record a step. An epoch's last step may come early, and the interval to the next epoch's first is unknown."""
        if ends_epoch and not self.predicts(batch):
            return
        if self.batch is not None and batch > self.batch:
            self.regular &= self.steps < 2 or batch - self.batch == self.interval
            self.interval = batch - self.batch
        self.steps, self.batch = self.steps + 1, batch


class SkippedSteps:
    """Follows the batches of one worker whose training step calls the optimizers itself.

    Args:
        engine: the worker's engine.
        count: counts a skipped step of the optimizer with this index, and syncs if that is due.
    """

    def __init__(self, engine: Engine, count: Callable[[int], None]) -> None:
        self._engine, self._count = engine, count
        self._patterns = [StepPattern() for _ in engine.runtimes]
        self._batch, self._ends_epoch, self._place, self._in_batch = 0, False, Place(), False
        self._expected: dict[int, list[Callable[[], bool]]] = {}  # by optimizer, the checks of its gradients so far
        self._taken, self._skipped = set[int](), set[int]()  # the optimizers that have stepped in this batch, or not
        self._left_gradients = False  # whether the last batch has had a skipped step, which may be an accumulation

    def start_batch(self, batch: int, ends_epoch: bool) -> None:
        """Begin the batch with this index in its epoch."""
        self._batch, self._ends_epoch, self._place, self._in_batch = batch, ends_epoch, Place(), True
        self._taken, self._skipped, self._expected = set(), set(), {}
        for index, pattern in enumerate(self._patterns):
            if pattern.batch is None:
                pattern.batch = batch - 1
            if pattern.predicts(batch) and may_skip_alone(self._engine, index):
                self._expected[index] = []

    def before_backward(self) -> None:
        """Stop predicting steps if the gradients of a step that seemed skipped are accumulated instead."""
        if self._left_gradients and any(gradient.count_nonzero() for gradient in self._gradients(0)):
            self._patterns[0].regular = False
            self._expected.clear()
        self._left_gradients = False

    def after_backward(self) -> None:
        """Launch the checks of the gradients, which the training step may clear before the batch ends."""
        self._place = Place(self._place.backward_passes + 1)
        for index, checks in self._expected.items():
            if not self._steps_in_every_batch():
                checks.append(launch_finite_check(self._gradients(index)))

    def before_collective(self) -> None:
        """Count the steps that the other workers have taken before a collective of the training step."""
        self._count_overdue()
        self._pass_event()

    def before_step(self, index: int) -> None:
        """Count the steps of other optimizers that the other workers have taken before this one's."""
        self._expected.pop(index, None)
        self._count_overdue()

    def after_step(self, index: int) -> None:
        """Learn from a step that was taken."""
        pattern = self._patterns[index]
        pattern.place = max(self._place, pattern.place or self._place)
        if index in self._taken or not self._in_batch:
            pattern.regular = False
        elif index in self._skipped:  # it has only come later than before
            self._skipped.remove(index)
        else:
            pattern.learn(self._batch, self._ends_epoch)
        self._taken.add(index)
        self._pass_event()

    def end_batch(self) -> set[int]:
        """Count the steps that are still missing, and return the optimizers whose step this batch has skipped."""
        self._count_overdue()
        for index in [*self._expected]:
            self._count_if_skipped(index)
        self._left_gradients = bool(self._skipped) and self._steps_in_every_batch()
        self._in_batch = False
        return self._skipped

    def _count_overdue(self) -> None:
        places = [(place, index) for index in self._expected if (place := self._patterns[index].place)]
        for place, index in sorted(places):
            if place <= self._place:
                self._count_if_skipped(index)

    def _count_if_skipped(self, index: int) -> None:
        checks = self._expected.pop(index)
        if self._place.backward_passes and (self._steps_in_every_batch() or not all(finite() for finite in checks)):
            self._patterns[index].learn(self._batch, self._ends_epoch)
            self._skipped.add(index)
            self._pass_event()
            self._count(index)

    def _steps_in_every_batch(self) -> bool:
        pattern, *others = self._patterns
        return not others and pattern.interval == 1 and pattern.steps >= TRUSTED_AFTER

    def _pass_event(self) -> None:
        self._place = Place(self._place.backward_passes, self._place.events + 1)

    def _gradients(self, index: int) -> list[Tensor]:
        gradients = (p.grad for p in self._engine.runtimes[index].held_parameters() if p.grad is not None)
        return [local_tensor(g._values() if g.is_sparse else g) for g in gradients]


def may_skip_alone(engine: Engine, index: int) -> bool:
    """Return whether there are other workers, and they have other gradients for the optimizer with this index."""
    return engine.workers.size > 1 and not any(part.in_lockstep for part in engine.runtimes[index].with_bases())
