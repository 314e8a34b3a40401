"""Records where in the training loop a process has stepped, so that it can answer a process that has not."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import IntEnum
from itertools import takewhile
from threading import RLock
from typing import Any, NamedTuple

from lightning_slowmo.engine.engine import Engine

LENGTH = 2**14
"""The number of events that are kept, which bounds how far behind a process may be when it asks."""

NOTHING, IN_SYNC = "nothing", "in a sync"
"""The answers without an event: the process has passed the place, or waits before it in a sync."""


class Place(NamedTuple):
    """A point of the loop that all ranks pass. Each count restarts when one to its left grows.

    An era lasts until the next epoch, or the next barrier of the engine, in which a worker catches up anyway.
    """

    era: int = 0
    collectives: int = 0
    batches: int = 0
    backward_passes: int = 0

    def next(self, field: str) -> Place:
        """Return the place at which this count has grown by one."""
        index = self._fields.index(field)
        counts = [*self[:index], self[index] + 1]
        return Place(*counts)


class Stage(IntEnum):
    """The points of a step at which the engine may communicate."""

    BEFORE_BATCH, EXCHANGE, STEP = range(3)


class Event(NamedTuple):
    """A stage of a step that a process has reached.

    Attributes:
        place: where it has done so.
        step: the process's earlier steps in this era, of all optimizers.
        stage: the stage.
        optimizer: the index of the optimizer, for :attr:`Stage.STEP`.
        counts: the steps of each runtime, including this one.
    """

    place: Place
    step: int
    stage: int
    optimizer: int = 0
    counts: Sequence[int] = ()


class Question(NamedTuple):
    """Asks for a process's first event from a stage of a step on, if that comes before a place.

    Attributes:
        first: the era, the step and the stage.
        limit: the place.
        agreements: the control all-gathers that the asking process has launched.
        barriers: the engine's barriers that it has entered.
        final: whether a process that asks at the limit itself, and so may yet catch up, answers only afterwards.
    """

    first: Sequence[int]
    limit: Sequence[int]
    agreements: int
    barriers: int
    final: bool = False


class StepLog:
    """One process's place and recent events. The training thread writes them, and any thread may answer from them.

    Attributes:
        place: where the process is.
        waits_before: the place that it enters once the others have answered; an earlier one if it does not wait.
        intended: the step that it takes once they have answered.
    """

    def __init__(self, engine: Engine) -> None:
        self.place = self.waits_before = Place()
        self.intended: Event | None = None
        self._engine, self._events, self._lock = engine, deque[Event](maxlen=LENGTH), RLock()
        self._step = self._stage = 0  # of the next event

    def start_era(self, era: int) -> None:
        """Restart all counts."""
        self.place, self._step, self._stage = Place(era), 0, 0

    def event(self, stage: int, optimizer: int = 0) -> Event:
        """Return the event of reaching a stage now."""
        counts = [runtime.steps + (index == optimizer) for index, runtime in enumerate(self._engine.runtimes)]
        return Event(self.place, self._step, stage, optimizer, tuple(counts))

    def record(self, event: Event) -> None:
        """Add an event, unless this step has passed its stage. Call this before the engine communicates."""
        if event.stage >= self._stage:
            with self._lock:
                self._events.append(event)
            self._step, self._stage = (
                (self._step + 1, 0) if event.stage == Stage.STEP else (self._step, event.stage + 1)
            )

    def question(self, limit: Place) -> Question:
        """Return the question for the first event before a place that this process lacks."""
        first = self.place.era, self._step, self._stage
        return Question(first, limit, self._engine.membership.round, self._engine._barriers)

    def question_about_last_step(self) -> Question:
        """Return the question whether the others count this process's last step before their next collective."""
        first = self.place.era, self._step - 1, Stage.STEP
        return self.question(self.place.next("collectives"))._replace(first=first, final=True)

    def answer(self, fields: Sequence[Any]) -> Event | str | None:
        """Return the event that a question asks for, :data:`NOTHING` or :data:`IN_SYNC`; None if it may yet come."""
        question = Question(*fields)
        first, limit = tuple(question.first), Place(*question.limit)

        def is_lacking(event: Event) -> bool:
            return (event.place.era, event.step, event.stage) >= first

        # The training thread writes these three in the opposite order.
        in_sync = self._engine.membership.round > question.agreements or self._engine._barriers > question.barriers
        has_passed = self.place >= limit or (self.waits_before >= limit and not question.final)
        with self._lock:
            lacking = [*takewhile(is_lacking, reversed(self._events))]
            intended = self.intended
        event = lacking[-1] if lacking else intended
        if event and is_lacking(event):
            return event if event.place < limit and event.step == first[1] else NOTHING
        if has_passed:
            return NOTHING
        return IN_SYNC if in_sync else None
