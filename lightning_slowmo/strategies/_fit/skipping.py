"""Extends the meetings of :mod:`~lightning_slowmo.engine.skipped_steps` to the Trainer's ``global_step``.

Under manual optimization each rank's ``global_step`` counts its own steps, and Lightning saves and stops by it. So:

* The ranks also meet before they save or stop at a step. If another one cannot reach that step, because it waits
  elsewhere, this one takes back the count of its last batch and trains on.
* A rank that has joined a sync adopts the highest count, and so do all while every batch has a collective.
* Between batches, all ranks show the highest count, so that they decide on and name checkpoints alike.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from typing_extensions import override

from lightning_slowmo.engine._membership.control import Gathered
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.skipped_steps import SkippedSteps
from lightning_slowmo.strategies._lightning.lightning_patches import Patches, is_in_step, supports, untoggled
from lightning_slowmo.strategies._lightning.typed_bases import Trainer

if TYPE_CHECKING:
    from lightning_slowmo.strategies.base import EngineStrategy


class Skipping:
    """Lets the ranks meet during one fit, if the module has manual optimization or its own ``optimizer_step``.

    Args:
        strategy: the strategy, whose engines exist.
        trainer: its Trainer.
        patches: collects the replacements of Lightning's hooks.
    """

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer, self._patches = strategy, trainer, patches
        self._workers: list[_WorkerSteps] = []
        self._resumed: Mapping[str, Any] = {}
        self._resumed_at: int | None = None  # the global_step at the start of the first batch
        self._first_step = 0  # the global_step at the start of this batch
        self._shown_steps = 0  # those that global_step includes only until the next batch
        self._meeting_result: bool | None = None  # of this batch's meeting at a step
        self._has_met = self._had_met = False  # before a collective in this batch, and in the previous one
        self._has_differed = self._has_warned = False
        module = trainer.lightning_module
        self._has_own_step = type(module).optimizer_step is not strategy.package.LightningModule.optimizer_step
        if self._is_simulated and self._has_own_step:
            patches.set(module, "optimizer_step", partial(self._step_and_meet, module.optimizer_step))

    def _open(self) -> None:
        """Let each worker meet the others from now on."""
        strategy, patches, loop = self._strategy, self._patches, self._trainer.fit_loop.epoch_loop
        self._workers = [_WorkerSteps(engine, self) for engine in strategy.engines]
        for steps in self._workers:
            patches.on_undo(steps.close)
        patches.set(loop, "on_advance_end", partial(self._stop_at_step, loop.on_advance_end))
        for each in self._trainer.callbacks:
            is_saver = isinstance(each, strategy.package.callbacks.ModelCheckpoint)
            if is_saver and supports(each, "aligning checkpoints after a skipped step"):
                patches.set(each, "on_train_batch_end", partial(self._save_at_step, each, each.on_train_batch_end))
                patches.set(each, "on_train_epoch_end", partial(self._save_at_epoch, each, each.on_train_epoch_end))

    @property
    def _is_simulated(self) -> bool:
        return len(self._strategy.engines) > 1

    @property
    def _counts_own_steps(self) -> bool:
        """Whether ``global_step`` may differ between processes."""
        is_manual = not self._trainer.lightning_module.automatic_optimization
        return bool(self._workers) and is_manual and not self._is_simulated

    def start_batch(self) -> None:
        """Begin a batch for all workers in this process, with this rank's own ``global_step``."""
        trainer, strategy = self._trainer, self._strategy
        may_skip = self._has_own_step or not trainer.lightning_module.automatic_optimization  # a hook may change it
        if may_skip and not self._workers and strategy.engine.workers.size > 1:
            self._open()
        resumed, self._resumed = self._resumed, {}
        for config, state in zip(strategy.lr_scheduler_configs, resumed.get("schedulers", ()), strict=False):
            config.scheduler.load_state_dict(state)
        self._add_steps(-self._shown_steps - resumed.get("lag", 0))
        self._resumed_at = trainer.global_step if self._resumed_at is None else self._resumed_at
        self._first_step, self._shown_steps, self._meeting_result = trainer.global_step, 0, None
        self._has_met, self._had_met = False, self._has_met

    def before_update(self) -> None:
        """Apply the outer step of a sync that this worker has joined within the batch, before an optimizer steps."""
        if self._workers and (steps := self._workers[self._strategy.active_worker]).has_joined:
            with steps.interrupting_batch(adopts=False):
                for runtime in steps.engine.runtimes:
                    steps.engine.replica.apply_outer_step(runtime)
            steps.has_joined = False

    def after_training_step(self) -> None:
        """Let simulated workers meet, because they end a batch together, and let schedulers follow adopted steps."""
        if self._is_simulated:
            self.before_collective("the end of the batch")
        elif self._workers:
            self._align_schedulers(self._workers[0])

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
                follows = 0 < getattr(scheduler, "last_epoch", 0) == runtime.steps - count
                if follows and scheduler.optimizer is runtime.optimizer and not config.reduce_on_plateau:
                    for _ in range(count):
                        scheduler.step()

    # Meetings ---------------------------------------------------------------------------------------------------------

    def before_collective(self, name: str, group: Any = None, adopts: bool = True) -> None:
        """Collective: meet the other ranks, unless all hold the averaged model or have ended training."""
        strategy, engine = self._strategy, self._strategy.engine
        if not (self._workers and strategy._collectives_usable and engine._finished_at is None) or engine.holds_average:
            return
        with engine.workers._waiting_as_long_as(group):
            gathered = self._workers[strategy.active_worker].meet(name, adopts)
        if gathered and "behind" in gathered.anywhere:
            strategy._receive_requests()
        if gathered is None or self._trainer.lightning_module.automatic_optimization:
            return
        in_batch = is_in_step(self._trainer)
        self._has_met |= in_batch
        if "behind" in gathered.anywhere or (in_batch and self._had_met):
            self._adopt_highest_step(gathered)
        elif not in_batch:
            self.show_highest_step()

    def _save_at_step(self, saver: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        trainer, period = self._trainer, saver._every_n_train_steps
        is_due = self._counts_own_steps and period and trainer.global_step % period == 0
        if is_due and trainer.global_step == self._resumed_at:  # only the ranks without a step since would save again
            return
        has_metric = is_due and saver.monitor in (None, "step", "epoch", *trainer.callback_metrics)
        if not has_metric or saver._should_skip_saving_checkpoint(trainer) or self._meet_at_step(stops=False):
            hook(*args, **kwargs)

    def _stop_at_step(self, on_advance_end: Callable[..., None], *args: Any) -> None:
        if self._counts_own_steps and 0 <= self._trainer.max_steps <= self._trainer.global_step:
            self._meet_at_step(stops=True)
        on_advance_end(*args)

    def _save_at_epoch(self, saver: Any, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        trainer, period = self._trainer, saver.every_n_epochs
        is_due = saver.save_last or (period and (trainer.current_epoch + 1) % period == 0)
        if self._counts_own_steps and is_due and saver._should_save_on_train_epoch_end(trainer):
            self.before_collective("a checkpoint", adopts=False)
        hook(*args, **kwargs)

    def _meet_at_step(self, stops: bool) -> bool:
        """Collective: return whether all ranks reach this ``global_step``. If not, this one may take back its batch."""
        steps, own = self._workers[0], self._trainer.global_step
        if self._meeting_result is None and steps.membership.meet_in_lockstep():
            self._meeting_result = True
        while self._meeting_result is None:
            if not (gathered := steps.answer("a checkpoint or stop at a step", "by_step", adopts=False)):
                continue
            others, waiting = ~gathered.flag("by_step"), gathered.flag("barrier")
            gives_way = (others & waiting).any()
            if gathered.all_meet:
                # Before a stop, each rank must have launched the asynchronous collectives that another has.
                has_ended = 0 <= self._trainer.max_steps <= gathered.global_steps.max()
                launched = steps.engine.workers.gather_objects(steps.launched) if has_ended else [steps.launched]
                gives_way = steps.launched < max(launched)
                if len(set(launched)) == 1:
                    self._meeting_result = len(set(gathered.global_steps)) == 1
                    self._adopt_highest_step(gathered)
            elif not stops and (others & (gathered.global_steps + ~waiting > own)).any():  # a sync precedes its count
                return False  # another rank has passed this step
            if gives_way:
                self._add_steps(self._first_step - own)
                self._meeting_result = False
        return self._meeting_result

    # global_step ------------------------------------------------------------------------------------------------------

    def show_highest_step(self) -> None:
        """Show the highest ``global_step`` until the next batch. Call this after a meeting or a barrier."""
        if self._counts_own_steps and (latest := self._workers[0].membership.latest):
            self._has_differed |= len(set(latest.global_steps)) > 1
            latest.global_steps[:] = highest = int(latest.global_steps.max())
            self._shown_steps += highest - self._trainer.global_step
            self._add_steps(highest - self._trainer.global_step)

    def _adopt_highest_step(self, gathered: Gathered) -> None:
        missing, self._shown_steps = int(gathered.global_steps.max()) - self._trainer.global_step, 0
        if missing and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"Rank {self._strategy.own_rank} has skipped an optimizer step before global_step "
                f"{self._trainer.global_step + missing}. It counts, because another worker, which has its own "
                "gradient, has taken it.",
                stacklevel=2,
            )
        self._add_steps(missing)

    def _add_steps(self, count: int) -> None:
        total = self._trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
        total.ready, total.completed = total.ready + count, total.completed + count

    def state_dict(self) -> dict[str, Any]:
        """Return what an exact resume needs once the ranks' counts have differed: Lightning saves rank 0's."""
        latest = self._workers[0].membership.latest if self._counts_own_steps else None
        if not latest or not (self._has_differed or len(set(latest.global_steps)) > 1):
            return {}
        lag = int(latest.global_steps[0]) - self._trainer.global_step + self._shown_steps
        return {"lag": lag, "schedulers": [each.scheduler.state_dict() for each in self._strategy.lr_scheduler_configs]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep the result of :meth:`state_dict` for the first batch, when Lightning has restored rank 0's state."""
        self._resumed, self._has_differed = state, "lag" in state


class _WorkerSteps(SkippedSteps):
    """One worker's meetings under the Trainer.

    Attributes:
        has_joined: whether it has joined a sync since its last step.
    """

    def __init__(self, engine: Engine, skipping: Skipping) -> None:
        super().__init__(engine, lambda: skipping._trainer.global_step)
        self._skipping, self.has_joined = skipping, False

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
