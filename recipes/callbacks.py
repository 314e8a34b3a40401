"""Lightning callbacks of the recipes."""

from __future__ import annotations

import time
from typing import Any

import lightning as L
import torch.distributed as dist

from lightning_slowmo import SimulatedStrategy, SlowMoModelParallelStrategy, SlowMoStrategy

COUNTING_STRATEGIES = (SlowMoStrategy, SimulatedStrategy, SlowMoModelParallelStrategy)
"""Strategies that count their workers and the bytes that each worker sends."""


class Progress(L.Callback):
    """Logs training time and communication volume with each validation, as the x-axes of the report's plots.

    Both counters continue when a run is resumed.

    Attributes:
        seconds: training time without validation, up to the last time the timer was stopped.
        workers: number of workers.
    """

    def __init__(self) -> None:
        self.seconds, self.workers = 0.0, 1
        self._since: float | None = None
        self._earlier_megabytes = 0.0
        self._first_step = 0
        self._saved_megabytes: float | None = None
        self._sent = 0

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Count the workers, even if no steps are left to train."""
        strategy: Any = trainer.strategy
        self.workers = strategy.engine.workers.size if isinstance(strategy, COUNTING_STRATEGIES) else trainer.world_size

    def on_train_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Start the timer."""
        self._since = time.perf_counter()

    def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:
        """Exclude the bytes that were sent to save or load a checkpoint."""
        if self._saved_megabytes is not None:
            self._earlier_megabytes -= self.megabytes(trainer) - self._saved_megabytes
            self._saved_megabytes = None

    def on_validation_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Stop the timer."""
        self._stop()

    def on_validation_epoch_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Log both counters with the validation metrics."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            values = {"progress/seconds": self.seconds, "progress/mb_sent": self.megabytes(trainer)}
            pl_module.log_dict(values, sync_dist=True)

    def on_validation_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Restart the timer."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._since = time.perf_counter()

    def on_train_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Stop the timer."""
        self._stop()

    def on_fit_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Read the byte counter once more, before the strategy is torn down."""
        self.megabytes(trainer)

    def megabytes(self, trainer: L.Trainer) -> float:
        """Return the megabytes (10^6 bytes) that this worker has sent.

        This package's strategies count them. For DDP, this is the volume of one ring all-reduce per step.
        """
        strategy: Any = trainer.strategy
        if isinstance(strategy, COUNTING_STRATEGIES):
            if strategy.engine is not None:
                self._sent = strategy.engine.workers.sent
            return self._earlier_megabytes + self._sent / 1e6
        steps = trainer.global_step - self._first_step
        gradients = sum(p.numel() * p.element_size() for p in trainer.lightning_module.parameters() if p.requires_grad)
        return self._earlier_megabytes + steps * gradients * 2 * (self.workers - 1) / self.workers / 1e6

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Save both counters."""
        running = time.perf_counter() - self._since if self._since is not None else 0.0
        self._saved_megabytes = self.megabytes(trainer)
        checkpoint["progress"] = {"seconds": self.seconds + running, "megabytes": self._saved_megabytes}

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Restore both counters."""
        kept = checkpoint.get("progress", {"seconds": 0.0, "megabytes": 0.0})
        self.seconds, self._earlier_megabytes = kept["seconds"], kept["megabytes"]
        self._saved_megabytes = kept["megabytes"]
        self._first_step = checkpoint["global_step"]

    def _stop(self) -> None:
        if self._since is not None:
            self.seconds += time.perf_counter() - self._since
            self._since = None


class CheckResume(L.Callback):
    """Stops a run in which only some ranks resume, because the nodes see different contents of the run's folder.

    Args:
        folder: the run's folder, for the error message.
        resumes: whether this rank resumes from a checkpoint.
    """

    def __init__(self, folder: str, resumes: bool) -> None:
        self.folder, self.resumes = folder, resumes

    def setup(self, trainer: L.Trainer, pl_module: L.LightningModule, stage: str) -> None:
        """Collective: compare the ranks' decisions.

        Raises:
            RuntimeError: on every rank, if the decisions differ.
        """
        if stage != "fit" or trainer.world_size == 1 or not dist.is_initialized():
            return
        decisions: list[bool | None] = [None] * dist.get_world_size()
        dist.all_gather_object(decisions, self.resumes)
        if len(set(decisions)) > 1:
            raise RuntimeError(
                f"Rank {decisions.index(True)} found a checkpoint to resume from in {self.folder}, but rank "
                f"{decisions.index(False)} did not. Use a folder that all nodes share, or copy it to every node."
            )
