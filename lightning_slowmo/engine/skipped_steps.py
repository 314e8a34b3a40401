"""Counts the optimizer steps that other workers have taken and this one has left out, as for a non-finite gradient.

Under DDP all ranks share the gradient, and so skip the same steps. Here the others take that step, and sync after it if
that is due. A worker that synced a batch later would deadlock with any collective in between. So **a step counts if any
rank has taken it**, and a process that may have left one out asks the others:

* before a collective of the user's, for which it would wait anyway;
* at the end of the batch, if all ranks must count it in that batch, or if it departs from its own schedule;
* before another optimizer's step, because syncs must come in the same order on all workers.

A batch in which all optimizers step needs no question, nor does one whose lack of a step has become routine. So a
process whose step breaks a routine asks too, if a sync follows, and raises an error rather than deadlock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from weakref import WeakMethod, finalize

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy

from lightning_slowmo.communication._questions import open_questions
from lightning_slowmo.communication._user_collectives import before_user_collectives
from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import launch_finite_check
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.engine._step_habits import StepHabits
from lightning_slowmo.engine._step_log import IN_SYNC, NOTHING, Event, Place, Stage, StepLog
from lightning_slowmo.engine.engine import Engine

_ANSWERS = "the answers to whether the other ranks have taken a step"
_IDIOM = "To skip a step on one rank, call optimizer.zero_grad() and then optimizer.step()."


class SkippedSteps:
    """Follows the loop of one of several fixed workers. Constructing it is a collective.

    A loop that knows its batches calls :meth:`start_batch` and :meth:`end_batch`, and any other :meth:`before_forward`.

    Args:
        engine: the worker's engine.
        count: counts a skipped step of the optimizer with this index, and syncs if that is due.
    """

    def __init__(self, engine: Engine, count: Callable[[int], None]) -> None:
        self._engine, self._count = engine, count
        self._log, self._habits = StepLog(engine), StepHabits(len(engine.runtimes))
        self._epoch, self._ends_epoch, self._in_batch, self._has_collective = 0, False, False, False
        self._sees_batches = True  # otherwise any collective may follow a skipped step
        self._passes = 0  # the forward or backward passes that no step has followed yet
        self._in_doubt = False  # whether an earlier batch may lack a step, so that the next occasion needs a question
        self._relied_on_routine = False  # since the last step
        self._skipped: list[int] = []  # the optimizers whose steps this batch has counted without taking them
        self._questions, resources = open_questions(engine.workers, self._log.answer), ExitStack()
        resources.callback(self._questions.close)
        if engine.workers.control is not None:
            resources.enter_context(before_user_collectives(WeakMethod(self.before_collective), engine.workers.control))
        self.close = finalize(self, resources.close)

    # The loop ---------------------------------------------------------------------------------------------------------

    def start_batch(self, epoch: int, ends_epoch: bool) -> None:
        """Begin a batch of the epoch with this index."""
        self._has_collective &= epoch == self._epoch
        self._epoch, self._ends_epoch, self._in_batch, self._passes = epoch, ends_epoch, True, 0

    def may_have_skipped(self) -> bool:
        """Return whether this batch needs a question. Without collectives, each rank may keep a schedule of its own."""
        if self._has_collective or self._habits.expects_step():
            return True
        if not self._passes or self._habits.is_routine(held := self._held_gradients()):
            return False
        gradients = [
            p.grad for runtime in self._engine.runtimes for p in runtime.held_parameters() if p.grad is not None
        ]
        are_finite = launch_finite_check([local_tensor(g._values() if g.is_sparse else g) for g in gradients])
        return not (all(held) and are_finite())  # otherwise it accumulates them

    def end_batch(self, ask: bool = True) -> list[int]:
        """Count the steps that only others have taken, and return their optimizers; without ``ask``, do so later."""
        self._advance("batches", ask)
        self._habits.end_batch()
        skipped, self._skipped, self._in_batch, self._has_collective = self._skipped, [], False, False
        return skipped

    def before_forward(self) -> None:
        """Begin the next batch. Ranks may differ in their numbers of batches, unless these have collectives."""
        if self._in_batch:
            self.end_batch(ask=self._has_collective)
        self._in_batch, self._passes = True, self._passes + 1
        self._record(Stage.BEFORE_BATCH)

    @torch.compiler.disable
    def after_unseen_forward(self) -> None:
        """Begin a batch right before a step, in a loop whose forward passes bypass the model's hook."""
        self._habits.end_batch()
        self._in_batch, self._sees_batches = True, False
        self._record(Stage.BEFORE_BATCH)

    def after_backward(self) -> None:
        """Note a backward pass."""
        self._log.place, self._passes = self._place().next("backward_passes"), self._passes + 1

    @torch.compiler.disable
    def before_exchange(self) -> None:
        """Note a call of :meth:`Engine.exchange_gradients` that is about to wait for the other workers."""
        if any(not runtime.started for runtime in self._engine.runtimes) or self._exchanges_gradients():
            self._record(Stage.EXCHANGE)

    def before_collective(self) -> None:
        """Count the steps that the other workers have taken before a collective of all ranks."""
        self._advance("collectives")
        self._has_collective = True

    def before_barrier(self) -> None:
        """Count the steps that the other workers have taken before a barrier of the engine within a batch."""
        if self._in_batch and not self._exchanges_gradients():
            self._catch_up(self._place().next("era"))

    @torch.compiler.disable
    def before_step(self, index: int) -> None:
        """Count the steps of other optimizers that the other workers have taken before this one's."""
        if len(self._engine.runtimes) == 1 or self._habits.is_routine(index) or self._exchanges_gradients():
            return
        log, place, overtaken = self._log, self._place(), self._habits.overtaken_by(index)
        while overtaken or self._passes > 1:
            log.intended = log.event(Stage.STEP, index)
            events, _ = self._ask(place.next("backward_passes"))
            log.intended = None
            earlier = [
                event
                for event in events
                if event.stage != Stage.STEP
                or (event.optimizer != index and (event.place < place or event.optimizer in overtaken))
            ]
            if not earlier:
                return
            self._replay(earlier[0])

    @torch.compiler.disable
    def after_step(self, index: int) -> None:
        """Note a step that was taken, before the engine counts it."""
        self._record(Stage.STEP, index)
        if self._habits.expects_no_step() and self._engine.workers.control is not None:
            self._engine._check_before_sync = self._require_step_on_all
        self._in_doubt |= self._relied_on_routine and not self._habits.repetitions(index)
        self._habits.learn(index)
        self._passes, self._relied_on_routine = 0, False

    # Whether to ask ---------------------------------------------------------------------------------------------------

    def _place(self) -> Place:
        """Return this process's place, after starting the next era if an epoch or a barrier has ended the last."""
        if (era := self._epoch + self._engine._barriers) != self._log.place.era:
            self._log.start_era(era)
            self._in_doubt = False
        return self._log.place

    def _record(self, stage: Stage, index: int = 0) -> None:
        self._place()
        self._log.record(self._log.event(stage, index))

    def _advance(self, field: str, ask: bool = True) -> None:
        """Pass a collective or the end of a batch, and first ask if a step may be missing."""
        limit, is_collective = self._place().next(field), field == "collectives"
        if self._in_batch and not self._engine.holds_average and self._engine.workers.size > 1:
            complete = self._sees_batches and self._habits.is_complete() and not self._passes
            action = None if complete else self._held_gradients()  # accumulation keeps them, and a skip may drop them
            routine = not self._ends_epoch and self._habits.is_routine(action)
            if not self._in_doubt and (complete or routine):
                self._relied_on_routine |= not complete
            elif ask and (is_collective or not self._exchanges_gradients()):
                self._catch_up(limit, is_collective)
            else:
                self._in_doubt = True
            self._habits.learn(action)
        self._log.place = limit

    def _held_gradients(self) -> tuple[bool, ...]:
        return tuple(any(p.grad is not None for p in runtime.held_parameters()) for runtime in self._engine.runtimes)

    def _exchanges_gradients(self) -> bool:
        return any(runtime.in_lockstep for runtime in self._engine.replica.all_runtimes())

    # Asking -----------------------------------------------------------------------------------------------------------

    def _catch_up(self, limit: Place, is_collective: bool = False) -> None:
        """Replay all events that other processes have had before a place, and this one lacks."""
        self._log.waits_before = limit
        events, in_sync = self._ask(limit)
        while events:
            with _allowing_pending_backward(self._engine.module):
                self._replay(events[0])
            if self._in_doubt:  # batches that lack a step must not become routine
                self._habits.forget()
            events, in_sync = self._ask(limit)
        if in_sync and is_collective:
            raise self._mismatch("wait for it in a sync")
        self._in_doubt = False

    def _ask(self, limit: Place) -> tuple[list[Event], bool]:
        """Return the other processes' next events before a place, in order, and whether one waits in a sync instead."""
        answers = self._questions.ask(self._log.question(limit), _ANSWERS)
        events = [Event(Place(*answer[0]), *answer[1:]) for answer in answers if not isinstance(answer, str)]
        return sorted(events, key=lambda event: (event.step, event.stage, event.place)), IN_SYNC in answers

    @torch.inference_mode(False)
    def _replay(self, event: Event) -> None:
        """Take part in the communication of another process's event."""
        engine = self._engine
        if event.stage != Stage.BEFORE_BATCH and self._exchanges_gradients():
            raise self._mismatch("exchange gradients in every step")
        self._log.record(event)
        if event.stage == Stage.BEFORE_BATCH:
            engine.before_batch()
        elif event.stage == Stage.EXCHANGE:
            engine._start_runtimes()
        else:  # if the ranks' optimizers have stepped in different orders, a sync may have counted the step already
            behind = [index for index, runtime in enumerate(engine.runtimes) if runtime.steps < event.counts[index]]
            index = behind[0] if behind and event.optimizer not in behind else event.optimizer
            self._habits.learn(index)
            self._skipped.append(index)
            if behind:
                self._count(index)

    def _require_step_on_all(self) -> None:
        """Raise if another process has taken the lack of the last step for routine, and has entered a collective."""
        if NOTHING in self._questions.ask(self._log.question_about_last_step(), _ANSWERS):
            raise SyncError(
                f"Another rank has skipped optimizer step {self._engine.replica.steps}, and waits in a collective, "
                f"with which the sync after that step would deadlock. {_IDIOM}"
            )

    def _mismatch(self, what_others_do: str) -> SyncError:
        return SyncError(
            f"Worker {self._engine.workers.rank} has skipped optimizer step {self._engine.replica.steps + 1}, and its "
            f"next collective would deadlock, because the other workers {what_others_do}. {_IDIOM}"
        )


def _allowing_pending_backward(module: Module) -> AbstractContextManager[None]:
    """Let a sync run between a forward and a backward pass, where a collective may need it and autograd refuses it.

    That one backward pass then combines the synced weights with the earlier activations.
    """
    tensors = [t for t in (*module.parameters(), *module.buffers()) if not is_lazy(t) and not t.is_inference()]
    return torch.autograd._unsafe_preserve_version_counter(tuple(tensors))
