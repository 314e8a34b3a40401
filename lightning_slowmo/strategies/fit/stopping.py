"""Lets all workers stop, terminate and save for a requeue after the same step, whichever of them is told to.

Patches the loops' ``on_advance_end``, the handlers of SIGTERM and of SLURM's signal, and the broadcast of SIGTERM
during a fit, so that no batch needs a collective for that.
"""

import math
import signal
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.strategies.lightning.lightning_patches import Patches, at_end_of_previous_batch
from lightning_slowmo.strategies.lightning.typed_bases import Trainer
lazy from lightning_slowmo.strategies.base import EngineStrategy


def steps_left(trainer: Any, batch_idx: int) -> float:
    """Return the steps of each optimizer from this batch to the end of the fit; infinity if they cannot be known."""
    left, batches, accumulated = math.inf, trainer.num_training_batches, trainer.accumulate_grad_batches
    if trainer.max_steps >= 0:  # Lightning adds up the steps of all optimizers
        left = (trainer.max_steps - trainer.global_step) / max(1, len(trainer.optimizers))
    if trainer.max_epochs not in (None, -1) and batches < math.inf:
        epochs = trainer.max_epochs - trainer.current_epoch
        left = min(left, epochs * math.ceil(batches / accumulated) - batch_idx // accumulated)
    return left


class Stopping:
    """Turns ``trainer.should_stop``, SIGTERM and SLURM's signal into requests to the engine, during one fit.

    Attributes:
        interruptible: whether SLURM's signal may save at once, as during a validation.
        requeue: Lightning's handler of that signal.
    """

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer = strategy, trainer
        self._stop_state: Literal["at the next sync", "unanimous"] | None = None
        self._stop_checks = self._requeued = 0
        self.interruptible = False
        loop = trainer.fit_loop
        if not strategy.elastic:  # an elastic worker may leave alone
            for each_loop in (loop, loop.epoch_loop):
                patches.set(each_loop, "on_advance_end", partial(self._with_stop_checks, each_loop.on_advance_end))
        patches.set(loop.epoch_loop, "_broadcast_sigterm_tensor", lambda: None)  # sent as a request instead
        patches.set(trainer._signal_connector, "_sigterm_notifier_fn", self._on_sigterm)
        self.requeue = trainer._signal_connector._slurm_sigusr_handler_fn
        patches.set(trainer._signal_connector, "_slurm_sigusr_handler_fn", self._on_slurm)

    @property
    def _engine(self) -> Engine:
        return self._strategy.engine

    def send_stop(self, runtime: Runtime) -> None:
        """Pass this worker's wish to stop to the engine, before it counts a runtime's step."""
        if self._strategy.elastic:
            wanted = self._trainer.should_stop
        else:  # at a sync, all workers have taken the same number of steps
            wanted = self._stop_state == "at the next sync" and runtime.steps_since_sync + 1 >= runtime.period
        if wanted:
            self._engine.request("stop")

    def receive_stop(self) -> None:
        """Tell the Trainer if the workers have agreed to stop or to terminate."""
        self._trainer.should_stop |= self._engine.has_agreed("stop")
        if self._engine.has_agreed("terminate"):
            self._trainer._signal_connector.received_sigterm = True

    def before_batch(self) -> None:
        """Save and requeue if the workers have agreed to."""
        if self._engine.has_agreed("save"):
            with at_end_of_previous_batch(self._trainer):
                self._save_and_requeue()

    def before_validation(self) -> None:
        """Save and requeue if SLURM's signal has arrived."""
        if "save" in self._engine.membership.requests:
            self._save_and_requeue()

    def _with_stop_checks(self, on_advance_end: Callable[..., None], *args: Any) -> None:
        """Run the end of a batch or epoch, aligning ``should_stop`` before Lightning reads it."""
        self._align_stop()
        on_advance_end(*args)
        self._align_stop()

    def _align_stop(self) -> None:
        """Keep ``should_stop`` if all ranks have set it at this point; otherwise postpone it to the next sync."""
        self._stop_checks += 1
        if not self._trainer.should_stop or self._engine.has_agreed("stop"):
            return
        if self._stop_state is None:
            unanimous = self._strategy.workers.timed_barrier(f"stop {self._stop_checks}", seconds=5)
            self._stop_state = "unanimous" if unanimous else "at the next sync"
        self._trainer.should_stop = self._stop_state == "unanimous"

    # Of simulated workers the first makes the requests: it steps first, so the others see them within the same step.

    def _on_sigterm(self, signum: int, _: Any) -> None:
        """Forward SIGTERM to child processes, and request that all workers terminate at the next control all-gather."""
        engine, launcher = self._strategy.engines[0], self._strategy.launcher
        if "terminate" not in engine.membership.requests and launcher is not None:
            launcher.kill(signum)
        self._request(engine, "terminate")

    def _on_slurm(self, *_: Any) -> None:
        """Request a checkpoint: at once during a validation, which may be long, else once all workers agree."""
        self._request(self._strategy.engines[0], "save")
        if self.interruptible and not self._strategy.active_worker:
            self._save_and_requeue()

    @staticmethod
    def _request(engine: Engine, action: str) -> None:
        """Make a request, and have the run say so if a straggler delays it, as the job may be killed first."""
        engine.request(action)
        if monitor := engine.workers._monitor:
            membership = engine.membership
            monitor.expect(action, lambda: action in membership.requests and action not in membership.agreed_requests)

    def _save_and_requeue(self) -> None:
        """Run Lightning's handler of SLURM's signal, if all workers have agreed to or reach a barrier in time."""
        barrier = f"save {self._engine.membership.round} {self._requeued}"
        if self._engine.has_agreed("save") or self._strategy.workers.timed_barrier(barrier, seconds=5):
            self._requeued += 1
            self.requeue(signal.SIGUSR1, None)  # type: ignore[arg-type]  # it does not read the frame
            self._strategy.for_each_worker(lambda: self._engine.clear_request("save"))
