"""The meeting of the ranks before they save or stop at a ``global_step``, under manual optimization.

A rank that has skipped a step reaches that count a batch later than the others, or waits elsewhere and never does.

So a rank that is about to save or stop repeats a control all-gather, and joins the syncs that the others announce. Each
batch starts in ``OPEN``, and the first of these rules that applies decides. The other three states last until the next
batch, so that all saves and the stop after one batch get the same answer.

1. The algorithm exchanges gradients, so the counts cannot differ: the rank saves or stops, in ``MET``.
2. Some ranks wait at ``max_steps``, all others wait elsewhere right after the same batch, and only ``max_steps`` can
   end the fit: all adopt the highest count and stop, in ``STOPPED_APART``.
3. All have arrived for a stop, and another rank has launched more collectives: this one gives way, in ``GAVE_WAY``.
4. All have arrived for a stop, and another rank has launched fewer: this one waits for that rank's next batch.
5. All have arrived: the rank adopts the highest count, and saves or stops, in ``MET``.
6. Another rank has passed the step of a save, and no save had been missed before: this one leaves without saving.
   Unless the ranks have saved since the last multiple of the interval, that save counts as missed.
7. Another rank waits in a validation, in a collective, or without batches: this one gives way, in ``GAVE_WAY``.
8. The other ranks are in a sync: this one joins it, and waits on.

A rank that *gives way* sets its ``global_step`` back to the start of its batch and trains on, so that it arrives again
a batch later. Once a save has been missed, a rank arrives after every batch while a save is overdue, and so keeps its
count unless it is at ``max_steps``.
"""

from enum import Enum, auto

from lightning_slowmo.engine.membership import places
from lightning_slowmo.engine.membership.control import Gathered
from lightning_slowmo.engine.skipped_steps import SkippedSteps
from lightning_slowmo.strategies.fit.global_step import GlobalStep
from lightning_slowmo.strategies.fit.step_limit import StepLimit
from lightning_slowmo.strategies.lightning.lightning_patches import is_in_step
from lightning_slowmo.strategies.lightning.typed_bases import Trainer


class MeetingState(Enum):
    """How one rank's meeting after a batch has ended. Any state but ``OPEN`` lasts until the next batch."""

    OPEN = auto()
    """It has not ended: a rank that is about to save or stop waits for the others."""
    MET = auto()
    """All ranks have arrived, and have the same ``global_step``. They save or stop together."""
    GAVE_WAY = auto()
    """Another rank cannot arrive before this one has trained on, so this one neither saves nor stops."""
    STOPPED_APART = auto()
    """Some ranks are at ``max_steps``, and the others wait elsewhere after the same batch. All stop, and none saves."""


class StepMeeting:
    """One rank's part in that meeting, which all saves and the stop after one batch share.

    Attributes:
        state: how the meeting after this batch has ended.
        is_waiting: whether this rank's current control message is for this meeting.
    """

    def __init__(self, steps: SkippedSteps, trainer: Trainer, count: GlobalStep, limit: StepLimit) -> None:
        self._steps, self._membership = steps, steps.membership
        self._trainer, self._count, self._limit = trainer, count, limit
        self.state, self.is_waiting = MeetingState.OPEN, False
        self._has_save_to_make = False

    def attend(self, stops: bool, saves: bool = False) -> bool:
        """Collective: wait for the other ranks, unless the meeting has ended, and return whether all have met.

        Args:
            stops: whether this rank has reached ``max_steps``, and so waits also for ranks that have passed its step.
            saves: whether a save is lost if another rank has passed this step.
        """
        own_step, had_missed_save = self._trainer.global_step, self._membership.has_missed_save
        self._has_save_to_make = saves
        if self.state is MeetingState.OPEN and self._membership.meet_in_lockstep():
            self.state = MeetingState.MET
        while self.state is MeetingState.OPEN:
            gathered = self._steps.answer(places.BY_STEP, "by_step", adopts=False)  # it may call stop_if_all_can()
            if not gathered or self.state is not MeetingState.OPEN:
                continue
            if gathered.all_meet:
                self.state = self._state_once_all_have_arrived(gathered)
            elif not (stops or had_missed_save) and self._is_passed(gathered):
                break
            elif _any_waits_elsewhere(gathered):
                self.state = MeetingState.GAVE_WAY
            # Taking back the batch's count brings this rank here again. An overdue save does so by itself.
            if self.state is MeetingState.GAVE_WAY and (not had_missed_save or self._is_last(own_step)):
                self._count.add(self._count.before_batch - own_step)
        return self.state is MeetingState.MET

    def _state_once_all_have_arrived(self, gathered: Gathered) -> MeetingState:
        """Collective: adopt the highest count, unless the ranks differ in the collectives launched before a stop."""
        if self._is_last(gathered.global_steps.max()):
            launched = self._steps.engine.workers.gather_objects(self._steps.launched)
            if self._steps.launched < max(launched):
                return MeetingState.GAVE_WAY
            if len(set(launched)) > 1:
                return MeetingState.OPEN
        if len(set(gathered.global_steps)) > 1:
            self._membership.note_missed_save()
        self._count.adopt_highest(gathered)
        return MeetingState.MET

    def before_joining(self, gathered: Gathered) -> None:
        """Note if the save for which this rank waits is missed, so that its next control message says so."""
        if self.is_waiting and self._has_save_to_make and self._is_passed(gathered):
            self._membership.note_missed_save()

    def stop_if_all_can(self, gathered: Gathered) -> None:
        """Collective: if some ranks wait at ``max_steps``, and the others right after the same batch, let all stop.

        Every rank calls this when some wait in this meeting and all others elsewhere.
        """
        trainer = self._trainer
        self._count.has_differed = True
        batch = "last" if trainer.is_last_batch else trainer.fit_loop.epoch_loop.batch_idx
        is_after_batch = trainer.validating or (trainer.is_last_batch and not is_in_step(trainer))
        position = trainer.fit_loop.epoch_progress.total.completed, batch
        may_stop = self._limit.is_only_end and (self.is_waiting or is_after_batch)
        has_ended = self.is_waiting and self._limit.is_reached and trainer.max_steps <= trainer.global_step
        rows = self._steps.engine.workers.gather_objects((may_stop and position, has_ended))
        positions, ended = zip(*rows, strict=True)
        if any(ended) and all(positions) and len(set(positions)) == 1:
            self._count.adopt_highest(gathered)
            self.state = MeetingState.STOPPED_APART
            self._membership.note_missed_save()  # the other ranks are past this batch's saves

    def _is_last(self, step: int) -> bool:
        """Return whether a ``global_step`` ends the fit."""
        return bool(0 <= self._trainer.max_steps <= step)

    def _is_passed(self, gathered: Gathered) -> bool:
        """Return whether another rank has passed the step at which this one waits. A sync precedes its step's count."""
        reached = gathered.global_steps + ~gathered.flag("barrier")
        return bool((reached[~gathered.flag("by_step")] > self._trainer.global_step).any())


def _any_waits_elsewhere(gathered: Gathered) -> bool:
    """Return whether a rank waits in a validation, a collective or a barrier, and not just in a sync."""
    return bool((~gathered.flag("by_step") & gathered.flag("barrier")).any())
