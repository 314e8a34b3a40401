"""The hooks that show the averaged model to validations and callbacks.

Patches the fit loop's ``on_advance_end`` during a fit, if the user has a hook at the end of an epoch.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, override

from lightning_slowmo.engine.averaged_model import has_users_hook
from lightning_slowmo.engine.membership import places
from lightning_slowmo.strategies.fit.weight_averaging import average_copies
from lightning_slowmo.strategies.hooks.engines import HoldsEngines


class AveragedModelHooks(HoldsEngines):
    """Loads the averaged model where the user's code can see it, and restores the local one afterwards."""

    _shows_epoch_end = False  # whether any rank has a hook of the user's there
    _averages_copies = False  # whether all ranks have one of Lightning's callbacks that keep a copy of the model

    @property
    def _averagers(self) -> list[Any]:
        kinds = self.package.callbacks.WeightAveraging, self.package.callbacks.StochasticWeightAveraging
        return [callback for callback in self._trainer.callbacks if isinstance(callback, kinds)]

    def _watch_users_hooks(self) -> None:
        """Collective: find out where the user's code can see the weights. Call this before any hook is patched."""
        owners, loop = [self.lightning_module, *self._trainer.callbacks], self._trainer.fit_loop
        self._averages_copies = self.workers.size > 1 and all(self.workers.gather_objects(bool(self._averagers)))
        self._shows_epoch_end = has_users_hook(self.workers, owners, "on_train_epoch_end")
        if self._shows_epoch_end:
            self._patches.set(loop, "on_advance_end", partial(self._end_epoch, loop.on_advance_end))

    def _end_epoch(self, run_hooks: Callable[[], None]) -> None:
        """Run the hooks at the end of an epoch with the averaged model, which a validation may have left loaded."""
        self._load_average()
        if self._skipping:
            self._skipping.show_highest_step()
        try:
            run_hooks()
        finally:
            self._restore_local_values()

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
                self._restore_local_values()

    def _load_average(self) -> None:
        """Load the averaged model, unless it is loaded."""
        if not self.engine.holds_average:
            self._swap(lambda: self.engine.enter_consensus())
            self._average_copies()

    def _average_copies(self) -> None:
        if self._averages_copies and self.engine.workers.size > 1:
            average_copies(self.engine, self._averagers)

    def _restore_local_values(self) -> None:
        self._swap(lambda: self.engine.leave_consensus())

    def _swap(self, swap: Callable[[], None]) -> None:
        """Swap the weights of each worker in this process."""
        self.for_each_worker(swap)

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
        self._stopping.before_validation()

    def _end_validation(self, *_: Any) -> None:
        """Defer SLURM's signal again, because callbacks may be about to save."""
        self._stopping.interruptible = False

    @override
    def on_validation_start(self) -> None:
        """Allow SLURM's signal to interrupt; runs after the hooks of all callbacks."""
        super().on_validation_start()
        if self._trainer.state.fn == "fit":
            self._stopping.interruptible = True

    @override
    def on_validation_end(self) -> None:
        """Restore the worker's local weights, unless the end of the epoch needs the average; runs after all hooks."""
        super().on_validation_end()
        if self.engine and self.engine.holds_average:
            ends_epoch = self._trainer.is_last_batch and not self._trainer.sanity_checking
            is_shown = self._shows_epoch_end and self._trainer.state.fn == "fit"
            if not (is_shown and all(self.workers.gather_objects(ends_epoch))):
                self._restore_local_values()
            for engine in self.engines:
                engine.clear_request("validate")

    def _end_training(self, *_: Any) -> None:
        """Load the final average for the hooks that follow."""
        self._swap(lambda: self.engine.expose_final_average())
        self._average_copies()
        if self._skipping:
            self._skipping.end_training()
