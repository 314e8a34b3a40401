"""Keeps a SLURM job's work: saves periodically, before the time limit and on SIGTERM, and requeues the job.

A signal only sets a flag. The ranks then agree on a step and save between two batches, where a run resumes exactly.
Lightning's own handler saves wherever the signal interrupts each rank, which may be inside DDP's backward pass.

Patches the epoch loop's ``advance``, and the handlers of SIGTERM and of SLURM's signal.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.distributed as dist
from lightning.fabric.utilities.rank_zero import rank_zero_warn

from lightning_slowmo.strategies.base import EngineStrategy
from recipes.storage.run_folder import RESUME
from recipes.tracking.wandb_runs import mark_preempting
from recipes.training import slurm
from recipes.training.callbacks import Progress, from_all_ranks

MIN_INTERVAL = 60.0
"""Seconds between two periodic checkpoints, at least."""

MAX_OVERHEAD = 0.02
"""Fraction of the time that periodic checkpoints may take. Slow writes lengthen the interval."""


class Requeue(L.Callback):
    """Saves in the run's ``checkpoints/resume/``, and ends the process once it has saved after a signal.

    Args:
        folder: the run's folder.
        progress: the run's counters, which leave out the bytes sent for these checkpoints.
    """

    def __init__(self, folder: str, progress: Progress) -> None:
        self.folder, self.progress = Path(folder, RESUME), progress
        self._requested = self._agreed = False
        self._vote: tuple[Any, torch.Tensor] | None = None  # an all-reduce in flight, and its tensor

    def setup(self, trainer: Any, pl_module: L.LightningModule, stage: str) -> None:
        """Replace Lightning's handler, which this package's strategies call on all ranks once they have agreed."""
        if stage == "fit":
            trainer._signal_connector._slurm_sigusr_handler_fn = self._agree

    def on_train_start(self, trainer: Any, pl_module: L.LightningModule) -> None:
        """Take over the signals; Lightning restores the previous handlers after the fit."""
        environment = trainer._accelerator_connector.cluster_environment
        self._requeues = getattr(environment, "auto_requeue", True)
        slurm.record_signals(signal.SIGTERM, getattr(environment, "requeue_signal", signal.SIGUSR1))
        self._saved_step, self._due = trainer.global_step, time.monotonic() + MIN_INTERVAL
        loop = trainer.fit_loop.epoch_loop
        loop.advance = partial(self._before_batch, trainer, loop.advance)  # no hook precedes the fetch of a batch

    def on_train_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Complete the last vote."""
        self._count_vote()

    def on_exception(self, trainer: L.Trainer, pl_module: L.LightningModule, exception: BaseException) -> None:
        """Exit as terminated if SIGTERM has killed a DataLoader worker or a peer; a sweep would record a failure."""
        if signal.SIGTERM in slurm.received and isinstance(exception, Exception):
            print(f"Stopped by SIGTERM before a checkpoint could be saved: {exception}", file=sys.stderr)
            mark_preempting(trainer.loggers)
            sys.exit(128 + signal.SIGTERM)

    def _agree(self, *_: Any) -> None:
        self._agreed = True

    def _count_vote(self) -> None:
        if self._vote is not None:
            (work, votes), self._vote = self._vote, None
            work.wait()
            self._agreed |= bool(votes.item())

    def _before_batch(self, trainer: Any, advance: Callable[..., None], *arguments: Any) -> None:
        self._count_vote()
        has_gradients = trainer.fit_loop.epoch_loop.batch_progress.current.completed % trainer.accumulate_grad_batches
        if not self._agreed:
            self._request(trainer, bool(slurm.received) or time.monotonic() >= self._due)
        if self._agreed and not has_gradients and trainer.global_step > self._saved_step:
            self._save(trainer)
            self._exit_if_signalled(trainer)
        advance(*arguments)

    def _request(self, trainer: Any, wanted: bool) -> None:
        """Send this rank's request for a checkpoint, without waiting for the other ranks."""
        if trainer.world_size == 1:
            self._agreed = wanted
        elif not isinstance(trainer.strategy, EngineStrategy):
            votes = torch.full((), int(wanted), device=trainer.strategy.root_device)
            self._vote = dist.all_reduce(votes, async_op=True), votes
        elif wanted and not self._requested:  # the engine's control messages carry it
            self._requested = True
            trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)

    def _save(self, trainer: L.Trainer) -> None:
        """Collective: save under a new name, and remove the previous checkpoint once every rank has written."""
        start, path = time.monotonic(), self.folder / f"step_{trainer.global_step}.ckpt"
        with self.progress.excluding_overhead(trainer):
            trainer.save_checkpoint(path, weights_only=False)
        if trainer.is_global_zero:
            for previous in set(self.folder.glob("*.ckpt")) - {path}:
                trainer.strategy.remove_checkpoint(previous)
        end = time.monotonic()
        self._saved_step, self._due = trainer.global_step, end + max(MIN_INTERVAL, (end - start) / MAX_OVERHEAD)
        self._requested = self._agreed = False

    def _exit_if_signalled(self, trainer: L.Trainer) -> None:
        """Collective: exit after SIGTERM, and requeue and exit after the time-limit signal."""
        signals = set().union(*from_all_ranks(slurm.received.copy()))
        if not signals:
            return
        if trainer.is_global_zero:
            print(f"Saved step {trainer.global_step} on {signal.Signals(max(signals)).name}.", flush=True)
        if signal.SIGTERM in signals or self._requeues:
            mark_preempting(trainer.loggers)  # before the requeue, which also terminates W&B's own process
        if signal.SIGTERM in signals:  # after preemption SLURM requeues the job itself, and after scancel nobody should
            sys.exit(128 + signal.SIGTERM)
        slurm.received.difference_update(signals)
        if not self._requeues:
            return
        error = trainer.strategy.broadcast(_requeue_job() if trainer.is_global_zero else None)
        if not error:
            raise slurm.Requeued(0)
        rank_zero_warn(f"The job cannot be requeued ({error}). It trains until its time limit; then submit it again.")


def _requeue_job() -> str:
    """Requeue this job, and return SLURM's error message or an empty string."""
    try:
        done = subprocess.run(["scontrol", "requeue", slurm.job_id()], capture_output=True, text=True, timeout=60)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if done.returncode in (0, -signal.SIGTERM):  # the requeue terminates all processes of the job
        return ""
    return done.stderr.strip() or f"scontrol exited with code {done.returncode}"
