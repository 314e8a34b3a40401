"""Extends the meetings of :mod:`~lightning_slowmo.engine.skipped_steps` to the Trainer's ``global_step``.

Under manual optimization each rank's ``global_step`` counts its own steps, and Lightning saves and stops by it. So:

* The ranks also meet before they save or stop at a step. If another one cannot reach that step, because it waits
  elsewhere, this one takes back the count of its last batch and trains on: see ``step_meeting.py``.
* A rank that has joined a sync adopts the highest count, and so do all while every batch has a collective.
* Between batches, all ranks show the highest count, so that they decide on and name checkpoints alike.
* No rank trains on beyond ``max_steps``. If the others wait right after the same batch, they adopt its count and all
  stop. Otherwise it runs the batches that they need without an update: see ``step_limit.py``.
* Once the ranks have missed a save by step, they meet and save as soon as each has reached or passed the next multiple.

Patches the module's ``optimizer_step``, the epoch loop's ``on_advance_end``, and the checkpoint callbacks' hooks during
a fit in which steps can be skipped.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, override

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.communication.simulated import all_pause_with
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.membership import places
from lightning_slowmo.engine.membership.control import Gathered
from lightning_slowmo.engine.skipped_steps import SkippedSteps
from lightning_slowmo.runtime.signatures import signature
from lightning_slowmo.strategies.fit.global_step import GlobalStep
from lightning_slowmo.strategies.fit.step_limit import StepLimit
from lightning_slowmo.strategies.fit.step_meeting import MeetingState, StepMeeting
from lightning_slowmo.strategies.fit.step_saves import StepSaver
from lightning_slowmo.strategies.lightning.lightning_patches import (
    Patches,
    before_batch_is_completed,
    is_in_step,
    untoggled,
)
from lightning_slowmo.strategies.lightning.typed_bases import Trainer
lazy from lightning_slowmo.strategies.base import EngineStrategy


class Skipping:
    """Lets the ranks meet during one fit, if the module has manual optimization or its own ``optimizer_step``."""

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer, self._patches = strategy, trainer, patches
        self._workers: list[_WorkerSteps] = []
        self._limit, self._savers = StepLimit(trainer, patches), list[StepSaver]()
        self._count = GlobalStep(trainer, self._limit, lambda: strategy.own_rank)
        self._resumed: Mapping[str, Any] = {}
        self._resumed_at: int | None = None  # the global_step at the start of the first batch
        self._has_met = self._had_met = False  # before a collective in this batch, and in the previous one
        module = trainer.lightning_module
        self._has_own_step = type(module).optimizer_step is not strategy.package.LightningModule.optimizer_step
        if self._is_simulated and self._has_own_step:
            patches.set(module, "optimizer_step", partial(self._step_and_meet, module.optimizer_step))

    def _open(self) -> None:
        """Let each worker meet the others from now on."""
        strategy, patches, loop = self._strategy, self._patches, self._trainer.fit_loop.epoch_loop
        self._workers = [_WorkerSteps(engine, self) for engine in strategy.engines]
        for steps in self._workers:
            patches.callback(steps.close)
        patches.set(loop, "on_advance_end", partial(self._stop_at_step, loop.on_advance_end))
        for each in self._trainer.callbacks:
            if isinstance(each, strategy.package.callbacks.ModelCheckpoint):
                patches.set(each, "on_train_epoch_end", partial(self._save_at_epoch, each, each.on_train_epoch_end))
                if each._every_n_train_steps:
                    self._savers.append(saver := StepSaver(each, self._trainer))
                    patches.set(each, "on_train_batch_end", partial(self._save_at_step, saver, each.on_train_batch_end))
        patches.callback(self._forget_batch)

    @property
    def _is_simulated(self) -> bool:
        return len(self._strategy.engines) > 1

    @property
    def _counts_own_steps(self) -> bool:
        """Whether ``global_step`` may differ between processes."""
        is_manual = not self._trainer.lightning_module.automatic_optimization
        return bool(self._workers) and is_manual and not self._is_simulated

    @property
    def _has_missed_save(self) -> bool:
        return self._workers[0].membership.has_missed_save

    def _note_missed_save(self) -> None:
        self._workers[0].membership.note_missed_save()

    def start_batch(self) -> None:
        """Begin a batch for all workers in this process, with this rank's own ``global_step``."""
        trainer, strategy = self._trainer, self._strategy
        may_skip = self._has_own_step or not trainer.lightning_module.automatic_optimization  # a hook may change it
        if may_skip and not self._workers and strategy.engine.workers.size > 1:
            self._open()
        self._count.show_own()
        if self._resumed:
            self._resume()
        self._resumed_at = trainer.global_step if self._resumed_at is None else self._resumed_at
        self._count.before_batch = trainer.global_step
        for steps in self._workers:
            steps.at_step.state = MeetingState.OPEN
        self._has_met, self._had_met = False, self._has_met
        self._forget_batch()
        self._limit.start_batch()

    def _forget_batch(self) -> None:
        for saver in self._savers:
            saver.hook = None

    def before_update(self) -> None:
        """Apply the outer step of a sync that this worker has joined within the batch, before an optimizer steps."""
        if self._workers and (steps := self._workers[self._strategy.active_worker]).has_joined:
            with steps.interrupting_batch(adopts=False):
                steps.engine.replica.apply_outer_step(*steps.engine.runtimes)
            steps.has_joined = False

    def after_training_step(self) -> None:
        """Let simulated workers meet, because they end a batch together, and let schedulers follow adopted steps."""
        if self._is_simulated and self._workers and all_pause_with(self._trainer.global_step):
            self._has_met = True  # without a message, which processes would not send either
        elif self._is_simulated:
            self.before_collective(places.BATCH_END)
        elif self._workers:
            self._align_schedulers(self._workers[0])
            self._count.count_last_steps()

    def _step_and_meet(self, optimizer_step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        optimizer_step(*args, **kwargs)
        self.after_training_step()

    def _align_schedulers(self, steps: _WorkerSteps) -> None:
        """Advance each scheduler whose position is the number of its optimizer's steps without the adopted ones."""
        while steps.adopted:
            index, count = steps.adopted.popitem()
            runtime = steps.engine.runtimes[index]
            for config in self._strategy.lr_scheduler_configs:
                scheduler: Any = config.scheduler
                follows = 0 < runtime.steps - count == getattr(scheduler, "last_epoch", None)
                if follows and scheduler.optimizer is runtime.optimizer and _steps_without_arguments(config):
                    self._limit.advance(scheduler, count, self._resumed_at or 0)

    def start_validation(self) -> None:
        """Collective: show the highest ``global_step``, and let all ranks make the saves that any has deferred."""
        self.show_highest_step()
        for saver in self._savers:
            if not saver.has_metric:  # no save has been possible so far, so a rank that lags behind has none to make
                saver.served = self._trainer.global_step
        savers = [saver for saver in self._savers if self._counts_own_steps and saver.may_defer]
        if not savers:
            return
        rows = self._strategy.workers.gather_objects([saver.has_deferred for saver in savers])
        for saver, *deferred in zip(savers, *rows, strict=True):
            if any(deferred):
                saver.defer()
            if any(deferred) and not all(deferred):
                self._note_missed_save()

    def end_training(self) -> None:
        """Collective: show the highest ``global_step``, and make the saves that are overdue."""
        self.show_highest_step()
        for saver in self._overdue_savers():
            saver.save()

    # Meetings ---------------------------------------------------------------------------------------------------------

    def before_collective(self, name: str, group: Any = None, adopts: bool = True) -> None:
        """Collective: meet the other ranks, unless all hold the averaged model or have ended training."""
        strategy, engine = self._strategy, self._strategy.engine
        if not (self._workers and strategy._collectives_usable and engine._finished_at is None) or engine.holds_average:
            return
        with engine.workers._waiting_as_long_as(group):
            gathered = self._workers[strategy.active_worker].meet(name, adopts)
        if gathered and "behind" in gathered.anywhere:
            strategy._stopping.receive_stop()
        if gathered is None or self._trainer.lightning_module.automatic_optimization:
            return
        in_batch = is_in_step(self._trainer)
        self._has_met |= in_batch
        if "behind" in gathered.anywhere or (in_batch and self._had_met):
            self._count.adopt_highest(gathered)
        elif not in_batch:
            self.show_highest_step()

    def while_waiting_for_batch(self) -> None:
        """Join a sync in which another rank waits before it can fetch the batch that this one waits to hear of."""
        if self._workers:
            own = self._fetched()
            self._workers[0].answer_if_needed(places.NEXT_BATCH, lambda _, *fetched: [*fetched] <= own)

    def _fetched(self) -> list[int]:
        return padding.position if (padding := self._strategy._padding) else []

    def _save_at_step(self, saver: StepSaver, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if not self._counts_own_steps:
            hook(*args, **kwargs)
            return
        saver.hook, step = partial(hook, *args, **kwargs), self._trainer.global_step
        if saver.has_stopped(step - self._count.before_batch):
            self._note_missed_save()
        if self._has_missed_save:  # then all saves follow the batch's other hooks
            return
        if saver.is_due and step == self._resumed_at:  # only the ranks without a step since would save again
            return
        if not (saver.is_due and saver.needs_all_ranks):
            saver.hook()
        elif self._workers[0].at_step.attend(stops=False, saves=saver.is_overdue) and not self._has_missed_save:
            saver.save()

    def _stop_at_step(self, on_advance_end: Callable[..., None], *args: Any) -> None:
        stops = self._counts_own_steps and 0 <= self._trainer.max_steps <= self._trainer.global_step
        if (stops or self._overdue_savers()) and self._workers[0].at_step.attend(stops):
            with before_batch_is_completed(self._trainer):
                for saver in self._overdue_savers():
                    saver.save()
            if 0 <= self._trainer.max_steps <= self._trainer.global_step:
                self._agree_on_last_validation(*args)
        on_advance_end(*args)

    def _agree_on_last_validation(self, batches: Any) -> None:
        """Collective: validate if any rank would. The ranks may have reached ``max_steps`` in different batches."""
        loop = self._trainer.fit_loop.epoch_loop
        is_due = not self._trainer.should_stop and loop._should_check_val_fx(batches)  # a stop is aligned later
        validates = self._strategy.workers.gather_objects(is_due)
        if any(validates) and not all(validates):
            self._patches.set(loop, "_should_check_val_fx", lambda _: True)

    def _overdue_savers(self) -> list[StepSaver]:
        return [saver for saver in self._savers if self._has_missed_save and saver.hook and saver.is_overdue]

    def _save_at_epoch(self, saver: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        trainer, period = self._trainer, saver.every_n_epochs
        is_due = saver.save_last or (period and (trainer.current_epoch + 1) % period == 0)
        if self._counts_own_steps and is_due and saver._should_save_on_train_epoch_end(trainer):
            self.before_collective(places.CHECKPOINT, adopts=False)
        hook(*args, **kwargs)

    # global_step ------------------------------------------------------------------------------------------------------

    def _manual_step(self) -> int:
        """Return ``global_step`` under manual optimization. Otherwise it also counts skipped steps."""
        return 0 if self._trainer.lightning_module.automatic_optimization else self._trainer.global_step

    def show_highest_step(self) -> None:
        """Show the highest ``global_step`` until the next batch. Call this after a meeting or a barrier."""
        if self._counts_own_steps and (latest := self._workers[0].membership.latest):
            self._count.show_highest(latest)

    def state_dict(self) -> dict[str, Any]:
        """Return what an exact resume needs once the ranks' counts have differed: Lightning saves rank 0's."""
        latest = self._workers[0].membership.latest if self._counts_own_steps else None
        spare_steps = self._limit.spare_steps()
        state = {"spare_steps": spare_steps} if any(count is not None for count in spare_steps) else {}
        if not latest:
            return state
        has_differed = self._count.has_differed or self._has_missed_save or len(set(latest.global_steps)) > 1
        if not (has_differed or self._leaves_scheduler_behind()):
            return state
        return state | {
            "lag": int(latest.global_steps[0]) - self._trainer.global_step + self._count.shown,
            "schedulers": [each.scheduler.state_dict() for each in self._strategy.lr_scheduler_configs],
            "taken": self._limit.taken,
            "served": [saver.served for saver in self._savers] if self._has_missed_save else None,
        }

    def _leaves_scheduler_behind(self) -> bool:
        """Return whether a scheduler by step has stayed behind on some rank, because its ``step`` needs an argument."""
        if not self._count.most_adopted:
            return False
        for runtime in self._workers[0].engine.runtimes:
            for config in self._strategy.lr_scheduler_configs:
                scheduler: Any = config.scheduler
                position = getattr(scheduler, "last_epoch", None)
                counts_steps = position in range(runtime.steps - self._count.most_adopted, runtime.steps + 1)
                if counts_steps and scheduler.optimizer is runtime.optimizer and not _steps_without_arguments(config):
                    return True
        return False

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep the result of :meth:`state_dict` for the first batch, when Lightning has restored rank 0's state."""
        self._count.has_differed = "lag" in state
        self._resumed = state

    def _resume(self) -> None:
        state, self._resumed = self._resumed, {}
        self._limit.restore_spare_steps(state.get("spare_steps", ()))
        if "lag" not in state:
            return
        for config, saved in zip(self._strategy.lr_scheduler_configs, state["schedulers"], strict=False):
            config.scheduler.load_state_dict(saved)
        self._count.add(-state["lag"])
        self._limit.uncounted = state.get("taken", self._trainer.global_step) - self._trainer.global_step
        if self._workers and state.get("served") is not None:
            self._note_missed_save()
            for saver, served in zip(self._savers, state["served"], strict=False):
                saver.served = served


def _steps_without_arguments(config: Any) -> bool:
    """Return whether a scheduler's ``step`` needs no argument, such as a metric, which only the module could give."""
    step = getattr(config.scheduler, "step", None)
    if config.reduce_on_plateau or not callable(step):  # Lightning sets that flag only under automatic optimization
        return False
    parameters = signature(step).parameters.values()
    if any(each.kind is each.VAR_POSITIONAL for each in parameters) and isinstance(config.scheduler, ReduceLROnPlateau):
        return False  # it passes the metric on
    named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    return all(each.default is not each.empty for each in named)


class _WorkerSteps(SkippedSteps):
    """One worker's meetings under the Trainer.

    Attributes:
        has_joined: whether it has joined a sync since its last step.
        at_step: its meeting before a save or a stop at a step.
    """

    def __init__(self, engine: Engine, skipping: Skipping) -> None:
        super().__init__(engine, skipping._manual_step, self._stop_if_all_can, fetched=skipping._fetched)
        self._skipping, self.has_joined = skipping, False
        self.at_step: StepMeeting = StepMeeting(self, skipping._trainer, skipping._count, skipping._limit)

    def _stop_if_all_can(self, gathered: Gathered) -> None:
        self.at_step.stop_if_all_can(gathered)

    @override
    def answer(self, place: str, *flags: str, adopts: bool = True) -> Gathered | None:
        with temporarily(self.at_step, is_waiting="by_step" in flags):
            return super().answer(place, *flags, adopts=adopts)

    @override
    def _before_joining(self, gathered: Gathered) -> None:
        self.at_step.before_joining(gathered)

    @override
    @torch.compiler.disable
    def before_collective(self, name: str, group: Any = None) -> None:
        self._skipping.before_collective(name, group)

    @override
    @contextmanager
    def interrupting_batch(self, adopts: bool = True) -> Iterator[None]:
        with untoggled(self.engine.module), super().interrupting_batch(adopts):
            yield
        self.has_joined |= adopts
