"""Lightning callbacks of the recipes.

Patches ``save_checkpoint``, to leave saves out of the times. Some small experiments also set oneDNN's switch, to take
the faster convolutions for tiny batches.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from statistics import fmean
from typing import Any

import lightning as L
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import TQDMProgressBar
from lightning.pytorch.callbacks.progress.tqdm_progress import Tqdm

from lightning_slowmo.strategies.base import EngineStrategy
from lightning_slowmo.strategies.quantized import QuantizedMixin
from recipes.storage.migrations.values import progress as upgraded_progress

COUNTING_STRATEGIES = (EngineStrategy,)
"""Strategies that count their workers and the bytes that each worker sends."""

EPOCH_LOSS = "train/epoch_loss"
"""The metric that :class:`EpochLoss` logs in every run."""


def from_all_ranks(value: Any) -> list[Any]:
    """Collective: gather a small object from every process."""
    values = [value] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


class Progress(L.Callback):
    """Logs training time and communication volume with each validation, as the x-axes of the report's plots.

    All counters continue when a run is resumed.

    Attributes:
        seconds: training time without validation and checkpoint writes, up to the last time the timer was stopped.
        workers: number of workers.
    """

    _reads_weights = False

    def __init__(self) -> None:
        self.seconds, self.workers = 0.0, 1
        self._since: float | None = None
        self._earlier_megabytes = 0.0
        self._first_step = 0
        self._saved_megabytes: float | None = None
        self._frozen_overhead: float | None = None
        self._sent = 0
        self._earlier_payload = self._payload = 0.0

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Count the workers, even if no steps are left to train."""
        strategy: Any = trainer.strategy
        self.workers = strategy.engine.workers.size if isinstance(strategy, COUNTING_STRATEGIES) else trainer.world_size
        trainer.save_checkpoint = partial(self._untimed, trainer.save_checkpoint)  # type: ignore[method-assign]

    def _untimed(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Save a checkpoint with the timer stopped. Lightning has no hook that follows the write."""
        was_running = self._since is not None
        self._stop()
        save(*args, **kwargs)
        if was_running:
            self._since = time.perf_counter()

    @contextmanager
    def excluding_overhead(self, trainer: L.Trainer) -> Iterator[None]:
        """Count only payload in this context: a checkpoint completes the messages that are in flight."""
        sent = self.megabytes(trainer) if self._saved_megabytes is None else self._saved_megabytes
        self._frozen_overhead = sent - _launched_payload(trainer)
        yield
        self._saved_megabytes, self._frozen_overhead = self.megabytes(trainer), None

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
        """Log the counters with the validation metrics."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            values = {"progress/seconds": self.seconds, "progress/mb_sent": self.megabytes(trainer)}
            pl_module.log_dict(values | {"progress/payload_mb": self.payload(trainer)}, sync_dist=True)

    def on_validation_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Restart the timer."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._since = time.perf_counter()

    def on_train_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Stop the timer."""
        self._stop()

    def on_fit_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Read the byte counters once more, before the strategy is torn down."""
        self.megabytes(trainer)
        self.payload(trainer)

    def payload(self, trainer: L.Trainer) -> float:
        """Return the megabytes of the algorithm's own messages, without control messages and validation averages.

        Simulated workers count with their mean, as event triggers make them differ.
        """
        strategy: Any = trainer.strategy
        if not isinstance(strategy, COUNTING_STRATEGIES):
            return self._earlier_payload + self._gradient_megabytes(trainer)
        if strategy.engines:
            self._payload = fmean(engine.total.payload_bytes for engine in strategy.engines) / 1e6
        return self._earlier_payload + self._payload

    def megabytes(self, trainer: L.Trainer) -> float:
        """Return the megabytes (10^6 bytes) that this worker has sent.

        This package's strategies count them. For DDP, this is the volume of one ring all-reduce per step.
        """
        if self._frozen_overhead is not None:
            return self._frozen_overhead + _launched_payload(trainer)
        strategy: Any = trainer.strategy
        if isinstance(strategy, COUNTING_STRATEGIES):
            if strategy.engine is not None:
                self._sent = strategy.engine.workers.sent
            return self._earlier_megabytes + self._sent / 1e6
        return self._earlier_megabytes + self._gradient_megabytes(trainer)

    def exchanges(self, trainer: L.Trainer) -> dict[str, float]:
        """Return the fields of the record from which a report predicts the time of an algorithm that is no preset."""
        strategy: Any = trainer.strategy
        is_sharded = hasattr(type(strategy), "device_mesh")  # its bytes are those of one shard
        if is_sharded or not isinstance(strategy, COUNTING_STRATEGIES):
            return {}
        syncs = strategy.report.count if strategy.report else 0
        return {
            "steps_per_sync": max(1.0, (trainer.global_step - self._first_step) / max(1, syncs)),
            "messages_per_sync": strategy.algorithm.messages(self.workers)[0] if self.workers > 1 else 0,
            "overlap_steps": strategy.algorithm.overlap_steps,
        }

    def _gradient_megabytes(self, trainer: L.Trainer) -> float:
        """Return the megabytes that DDP's all-reduces, quantized or not, have sent since the start or the resume."""
        strategy: Any = trainer.strategy
        if isinstance(strategy, QuantizedMixin):
            return strategy.report.bytes_sent / 1e6 if strategy.report else 0.0
        steps = trainer.global_step - self._first_step
        gradients = sum(p.numel() * p.element_size() for p in trainer.lightning_module.parameters() if p.requires_grad)
        return steps * gradients * 2 * (self.workers - 1) / self.workers / 1e6

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Save the counters."""
        running = time.perf_counter() - self._since if self._since is not None else 0.0
        self._saved_megabytes = self.megabytes(trainer)
        checkpoint["progress"] = {"seconds": self.seconds + running, "megabytes": self._saved_megabytes}
        checkpoint["progress"]["payload"] = self.payload(trainer)

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Restore the counters."""
        kept = upgraded_progress(checkpoint.get("progress", {"seconds": 0.0, "megabytes": 0.0}))
        self.seconds, self._earlier_megabytes = kept["seconds"], kept["megabytes"]
        self._saved_megabytes, self._earlier_payload = kept["megabytes"], kept["payload"]
        self._first_step = checkpoint["global_step"]

    def _stop(self) -> None:
        if self._since is not None:
            self.seconds += time.perf_counter() - self._since
            self._since = None


def _launched_payload(trainer: L.Trainer) -> float:
    """Return the megabytes of payload that this process's worker has launched; 0 if the strategy counts none."""
    strategy: Any = trainer.strategy
    return strategy.engine.workers.payload / 1e6 if isinstance(strategy, COUNTING_STRATEGIES) else 0.0


class EpochLoss(L.Callback):
    """Logs the loss that ``training_step`` returns, averaged over the workers and over the epoch."""

    _reads_weights = False  # so that the end of an epoch needs no averaged model

    def __init__(self) -> None:
        self._total: Any = 0.0  # stays on the device, so that no step waits for a GPU
        self._batches = 0

    def on_train_batch_end(self, trainer: L.Trainer, pl_module: L.LightningModule, outputs: Any, *_: Any) -> None:
        """Add the batch's loss on each worker of this process."""
        of_workers = getattr(trainer.strategy, "step_outputs", [outputs])
        losses = [each["loss"] for each in of_workers if each and torch.is_tensor(each.get("loss"))]
        if losses:
            mean = torch.stack(losses).detach().float().mean()
            self._total = self._total + mean * trainer.accumulate_grad_batches  # Lightning has divided it
            self._batches += 1

    def on_train_epoch_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Collective: log the mean, in the unit of the module's other losses."""
        totals, batches = zip(*from_all_ranks((float(self._total), self._batches)), strict=True)
        self._total, self._batches = 0.0, 0
        if sum(batches):
            unit = getattr(pl_module, "_loss_unit", 1.0)
            pl_module.log(EPOCH_LOSS, sum(totals) / sum(batches) / unit, sync_dist=True)  # equal on all ranks

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Collective: save every rank's sum over the current epoch."""
        if not trainer.interrupted:  # else the other ranks may not be saving
            checkpoint["epoch_loss"] = from_all_ranks((float(self._total), self._batches))

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Continue this rank's sum."""
        if len(checkpoint.get("epoch_loss", ())) == trainer.world_size:
            self._total, self._batches = checkpoint["epoch_loss"][trainer.global_rank]


class NativeConvolutions(L.Callback):
    """Turns oneDNN off during training steps: on batches of a few small images, torch's own kernels are faster."""

    def __init__(self) -> None:
        self._was_enabled = torch.backends.mkldnn.enabled

    def on_train_batch_start(self, *_: Any) -> None:
        """Turn it off."""
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]

    def on_train_batch_end(self, *_: Any) -> None:
        """Restore the setting."""
        torch.backends.mkldnn.enabled = self._was_enabled

    def on_exception(self, *_: Any) -> None:
        """Restore the setting."""
        self.on_train_batch_end()


class Watch(L.Callback):
    """Runs a check when the optimizers exist, and records the last validation, which need not follow the last step.

    Attributes:
        check: a function that raises an error if training must not start.
        validated: the number of steps before the last validation of the fit; None if there was none.
    """

    def __init__(self, check: Callable[[], None]) -> None:
        self.check = check
        self.validated: int | None = None

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Run the check."""
        self.check()

    def on_validation_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Record the step."""
        self.validated = None if trainer.sanity_checking else trainer.global_step


class TransientProgressBar(TQDMProgressBar):
    """Shows only the training bar and erases it at the end, so that a table's runs leave one line each."""

    def init_train_tqdm(self) -> Any:
        """Return the training bar."""
        bar = super().init_train_tqdm()
        bar.leave = False
        return bar

    def init_validation_tqdm(self) -> Any:
        """Return a hidden bar."""
        return Tqdm(disable=True)

    init_test_tqdm = init_validation_tqdm


class CheckResume(L.Callback):
    """Stops a run in which only some ranks have the checkpoint, from which each reads settings before the fit.

    Args:
        folder: the run's folder, for the error message.
        resumes: whether this rank resumes from a checkpoint on its disk.
    """

    def __init__(self, folder: str, resumes: bool) -> None:
        self.folder, self.resumes = folder, resumes

    def setup(self, trainer: L.Trainer, pl_module: L.LightningModule, stage: str) -> None:
        """Collective: compare the ranks' decisions.

        Raises:
            RuntimeError: on every rank, if the decisions differ.
        """
        if stage != "fit" or trainer.world_size == 1:
            return
        decisions = from_all_ranks(self.resumes)
        if len(set(decisions)) > 1:
            raise RuntimeError(
                f"Rank {decisions.index(True)} found a checkpoint to resume from, but rank {decisions.index(False)} "
                f"did not. Put {self.folder} and any ckpt_path on a disk that all nodes share, or copy them to every "
                "node, and give every node the same data."
            )
