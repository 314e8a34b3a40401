"""Tells routine batches, such as those of gradient accumulation, from those in which a step may be missing.

This only decides whether a process asks the others, and so waits for them. Their answers decide what counts as a step.
"""

from __future__ import annotations

from collections.abc import Hashable

ROUTINE_AFTER = 8
"""How often in a row the loop must have done the same in a situation, for that to be routine."""

LONGEST_IDLE = 256
"""The batches without a step up to which situations differ. An optimizer may rest for a whole phase of training."""

MOST_SITUATIONS = 2**14
"""The number of situations from which all are forgotten, as a loop without a pattern keeps adding new ones."""


class StepHabits:
    """What the loop has done in each *situation*: the batches since each optimizer's step, and this batch's actions.

    An action is a step, given by the index of its optimizer, or any other value for continuing without one.
    """

    def __init__(self, optimizers: int) -> None:
        self._idle, self._actions = (1,) * optimizers, 0
        self._streaks: dict[Hashable, tuple[Hashable, int]] = {}  # by situation, the last action and its repetitions
        self._with_step: set[Hashable] = set()  # the situations that have ever had one
        self._orders: set[tuple[int, int]] = set()  # the pairs of optimizers that have stepped in one batch

    @property
    def _situation(self) -> Hashable:
        return self._idle, self._actions

    def end_batch(self) -> None:
        """Continue with the next batch."""
        self._idle, self._actions = tuple(min(idle + 1, LONGEST_IDLE) for idle in self._idle), 0

    def repetitions(self, action: Hashable) -> int:
        """Return how often in a row this has been the action in the current situation."""
        last, count = self._streaks.get(self._situation, (None, 0))
        return count if last == action else 0

    def is_routine(self, action: Hashable) -> bool:
        """Return whether an action is routine in the current situation."""
        return self.repetitions(action) >= ROUTINE_AFTER

    def is_complete(self) -> bool:
        """Return whether all optimizers have stepped in this batch, and no batch has had another step here."""
        return not any(self._idle) and self._situation not in self._with_step

    def expects_step(self) -> bool:
        """Return whether the last action in the current situation was a step."""
        last, _ = self._streaks.get(self._situation, (None, 0))
        return isinstance(last, int)

    def expects_no_step(self) -> bool:
        """Return whether a process with these habits may continue here without a step, and without asking."""
        last, count = self._streaks.get(self._situation, (None, 0))
        return self.is_complete() or (count >= ROUTINE_AFTER and not isinstance(last, int))

    def overtaken_by(self, index: int) -> set[int]:
        """Return the optimizers without a step in this batch whose steps have so far come before this one's."""
        earlier = {first for first, second in self._orders if second == index and (index, first) not in self._orders}
        return {other for other in earlier if self._idle[other]}

    def learn(self, action: Hashable) -> None:
        """Record the action of the current situation."""
        if len(self._streaks) >= MOST_SITUATIONS:
            self.forget()
        self._streaks[self._situation] = action, self.repetitions(action) + 1
        if isinstance(action, int):
            self._with_step.add(self._situation)
            self._orders |= {(other, action) for other, idle in enumerate(self._idle) if not idle}
            self._idle = tuple(0 if index == action else idle for index, idle in enumerate(self._idle))
        self._actions += 1

    def forget(self) -> None:
        """Take nothing for routine any longer."""
        self._streaks.clear()
        self._with_step.clear()
