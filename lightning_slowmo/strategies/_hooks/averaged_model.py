"""The hooks that show the averaged model to validations and callbacks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from typing_extensions import override

from lightning_slowmo.engine._membership import places
from lightning_slowmo.engine._tensors.state import differing_tensors, shared_tensors
from lightning_slowmo.runtime.base import average
from lightning_slowmo.strategies._hooks.engines import HoldsEngines


class AveragedModelHooks(HoldsEngines):
    """Loads the averaged model where the user's code can see it, and restores the local one afterwards."""

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Collective: load the averaged model for the duration of this context."""
        already_loaded = self.engine is None or self.engine.holds_average
        if not already_loaded:
            self._load_average()
        try:
            yield
        finally:
            if not already_loaded:
                self.for_each_worker(lambda: self.engine.leave_consensus())

    def _load_average(self) -> None:
        """Load the averaged model, and all-reduce the models that WeightAveraging callbacks keep."""
        if not self.engine.holds_average:
            self.for_each_worker(lambda: self.engine.enter_consensus())
            averaging = self.package.callbacks.WeightAveraging  # it swaps its average into the module
            models = [c._average_model for c in self._trainer.callbacks if isinstance(c, averaging)]
            tensors = [t for model in models if model is not None for t in (*model.parameters(), *model.buffers())]
            average(self.workers, [differing_tensors(self.workers, [t for t in tensors if t.is_floating_point()])])

    def _in_consensus(self, change: Callable[..., None], *arguments: Any) -> None:
        """Call a function that changes the model while the averaged model is loaded."""
        with self.consensus():
            change(*arguments)

    def _should_validate(self, validates: Callable[[Any], bool], batches: Any) -> bool:
        """Return whether to validate. With a time interval, all workers validate once any worker's has elapsed."""
        now, trainer = validates(batches), self._trainer
        if trainer._val_check_time_interval is None or trainer.should_stop:
            return now
        if now:
            self.engine.request("validate")
        return self.engine.has_agreed("validate") and trainer.fit_loop.epoch_loop._should_check_val_epoch()

    def _begin_validation(self, *_: Any) -> None:
        """Load the averaged model, and save first if SLURM's signal has arrived."""
        with self._before(places.VALIDATION):
            self._load_average()
        if self._skipping:
            self._skipping.start_validation()
        if not (self._equal_lengths or self.elastic) and self._trainer.world_size > 1:
            self._show_epoch_of_rank_zero()
        self._stopping.before_validation()

    def _show_epoch_of_rank_zero(self) -> None:
        """Collective: show one epoch during a validation, so that the ranks decide on and name checkpoints alike.

        A rank whose stream has ended may be in its next epoch, while the others still wait for this validation.
        """
        first, *_ = self.workers.gather_objects(self._trainer.current_epoch)
        self._validation_patches.set(self._trainer.fit_loop.epoch_progress.current, "completed", first)

    def _end_validation(self, *_: Any) -> None:
        """Defer SLURM's signal again, because callbacks may be about to save."""
        self._stopping.interruptible = False

    @override
    def on_validation_start(self) -> None:
        """Average swapped-in weights, and allow SLURM's signal to interrupt; runs after the hooks of all callbacks."""
        super().on_validation_start()
        if self._trainer.state.fn == "fit":
            self._average_swapped_weights()
            self._stopping.interruptible = True

    def _average_swapped_weights(self) -> None:
        """Collective: all-reduce what hooks have put in the averaged model's place, such as a moving average."""
        if self.workers.size > 1 and any(self.workers.gather_objects(bool(self.engine._edited_in_average()))):
            local = set(self.engine.replica.local_tensors().values())
            tensors = [t for t in shared_tensors(self.lightning_module).values() if t not in local]
            self.engine.averaged_model.reshard()
            with self.workers.overhead():
                average(self.workers, [differing_tensors(self.workers, [t for t in tensors if t.is_floating_point()])])

    @override
    def on_validation_end(self) -> None:
        """Restore the worker's local weights; runs after the hooks of all callbacks."""
        super().on_validation_end()
        self._validation_patches.undo()
        if self.engine and self.engine.holds_average:
            self.for_each_worker(lambda: self.engine.leave_consensus())
            self.for_each_worker(lambda: self.engine.clear_request("validate"))

    def _end_training(self, *_: Any) -> None:
        """Load the exact average for the hooks that follow."""
        self.for_each_worker(lambda: self.engine.expose_final_average())
        if self._skipping:
            self._skipping.end_training()
