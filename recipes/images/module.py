"""A LightningModule that trains any network to classify images."""

from collections.abc import Callable, Iterable
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from lightning_slowmo.strategies.simulated import SimulatedMixin
from recipes.images.batches import Batch
from recipes.images.captured import CapturedObjective, Objective, Turn
from recipes.images.own_models import OwnModels
from recipes.training.metrics import batch_weight
from recipes.training.schedules import scheduled

GRAPHS = ("reduce-overhead", "max-autotune")
"""Modes of ``torch.compile`` that use CUDA graphs."""

PLAIN_OPTIMIZERS = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""Optimizers that are known to evaluate the loss once per step, before they change any weight."""

SPLITS = ("test", "train_set", "val")
"""Prefixes of the metrics: of the test dataloaders, and of validation."""


class ImageClassifier(L.LightningModule):
    """Trains a network with cross-entropy.

    Logs ``train/loss``, and ``loss`` and ``accuracy`` (in percent) under ``val/`` and ``test/``. A second
    test dataloader is taken for the training set, and logged under ``train_set/``. These are of the averaged model.
    Under gossip, ``own_accuracy`` is the mean accuracy of the workers' own models, as the papers on gossip report it.

    Args:
        network: a module from images to logits.
        optimizer: a function that builds the optimizer from parameters or parameter groups.
        schedule: a function that builds the learning-rate scheduler, see :mod:`recipes.training.schedules`.
        label_smoothing: the probability mass that is spread over all classes.
        decay_norms: whether weight decay also applies to biases and normalization layers.
        average_views: whether the test uses test-time augmentation: logits are averaged over :func:`views`.
        channels_last: whether the network uses the channels-last memory format, which is faster on some hardware.
        compile: the ``torch.compile`` mode for the training loss, such as ``"default"`` or ``"reduce-overhead"``; None
            disables compilation.
        capture: whether the forward and backward pass are captured as a CUDA graph, which helps launch-bound
            networks and simulated workers; see :mod:`recipes.images.captured`.

    Raises:
        ValueError: if ``capture`` is combined with a compile mode that uses CUDA graphs itself.
    """

    logged_metrics = ("train/loss", *(f"{split}/{name}" for split in SPLITS for name in ("loss", "accuracy")))
    _metrics_of_gossip = tuple(f"{split}/own_accuracy" for split in SPLITS)

    def __init__(
        self,
        network: nn.Module,
        optimizer: Callable[[Any], Optimizer],
        schedule: Callable[..., Any],
        label_smoothing: float = 0.0,
        decay_norms: bool = True,
        average_views: bool = False,
        channels_last: bool = False,
        compile: str | None = None,
        capture: bool = False,
    ) -> None:
        super().__init__()
        self.network = network.to(memory_format=torch.channels_last) if channels_last else network
        self.make_optimizer = optimizer
        self.make_schedule = schedule
        self.loss = nn.CrossEntropyLoss(label_smoothing=label_smoothing)
        self.decay_norms, self.average_views = decay_norms, average_views
        self.memory_format = torch.channels_last if channels_last else torch.contiguous_format
        self._own_models = OwnModels()
        self.objective: Objective = self._objective
        if compile is not None:
            self.objective = torch.compile(self._objective, mode=compile)
        if capture:
            if compile in GRAPHS:
                raise ValueError(
                    f"compile={compile!r} captures graphs by itself. With capture=True use compile='default', or None."
                )
            self.objective = CapturedObjective(self.objective, self.network, self._turn)

    def _objective(self, images: Tensor, labels: Tensor) -> Tensor:
        return self.loss(self(images), labels)

    def _turn(self) -> Turn:
        """Tell the CUDA graphs who calls them. Code other than ours and torch's may change a later worker's inputs."""
        trainer: Any = self.trainer
        strategy, batches = trainer.strategy, trainer.accumulate_grad_batches
        if not isinstance(strategy, SimulatedMixin):
            return Turn(batches=batches)
        takes_batch_as_given = type(self).training_step is ImageClassifier.training_step
        evaluates_first = all(type(optimizer) in PLAIN_OPTIMIZERS for optimizer in trainer.optimizers)
        is_independent = takes_batch_as_given and evaluates_first and not strategy._repeats_hooks
        return Turn(strategy.active_worker, is_independent, batches)

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits."""
        return self.network(images.contiguous(memory_format=self.memory_format))

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        """Return the loss of a batch."""
        images, labels = batch
        loss = self.objective(images, labels)
        if self._logs:
            self.log("train/loss", loss, prog_bar=True)
        return loss

    def backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> None:
        """Run autograd, or assign the gradients that the CUDA graph computed."""
        if isinstance(self.objective, CapturedObjective):
            self.objective.backward()
        else:
            super().backward(loss, *args, **kwargs)

    @property
    def _logs(self) -> bool:
        """Whether loggers record this step. Logging every step would add a tenth to a fast step's host time."""
        trainer: Any = self.trainer
        period = trainer.log_every_n_steps
        return bool(period) and (trainer.global_step + 1) % period == 0

    def on_train_start(self) -> None:
        """Drop the CUDA graphs of a fit that has failed, and check that captured gradients are not combined with DDP.

        Raises:
            ValueError: if they are, because DDP would wait for gradient hooks that are never called.
        """
        if isinstance(self.objective, CapturedObjective):
            self.objective.release()
            if isinstance(self.trainer.strategy.model, DistributedDataParallel):
                raise ValueError("capture=True bypasses DDP's hooks. Use strategy=allreduce instead.")

    def on_validation_start(self) -> None:
        """Read the workers' own models, if this validation is part of a fit."""
        if self.trainer.state.fn == "fit":
            self._own_models.read(self)

    def on_validation_end(self) -> None:
        """Release them before training continues."""
        if self.trainer.state.fn == "fit":
            self._own_models.release()

    def on_train_end(self) -> None:
        """Keep the workers' own models for the test, since the fit leaves only their average."""
        self._own_models.read(self)

    def teardown(self, stage: str) -> None:
        """Free the CUDA graphs."""
        if isinstance(self.objective, CapturedObjective):
            self.objective.release()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        """Log the loss and accuracy of a batch."""
        self._evaluate("val", [batch[0]], batch[1])

    def test_step(self, batch: Batch, batch_idx: int, dataloader_idx: int = 0) -> None:
        """Log the loss and accuracy of a batch."""
        images, labels = batch
        self._evaluate(SPLITS[dataloader_idx], views(images) if self.average_views else [images], labels)

    def _evaluate(self, split: str, seen: list[Tensor], labels: Tensor) -> None:
        logits = torch.stack([self(view) for view in seen]).mean(0)
        values = {
            f"{split}/loss": nn.functional.cross_entropy(logits, labels),
            f"{split}/accuracy": _accuracy(logits, labels),
        }
        if self._own_models:
            values[f"{split}/own_accuracy"] = _accuracy(self._own_models.logits(self, seen), labels)
        weight = batch_weight(self, len(labels))
        self.log_dict(values, on_epoch=True, sync_dist=True, batch_size=weight, prog_bar=True, add_dataloader_idx=False)

    def configure_optimizers(self) -> Any:
        """Return the optimizer and a schedule that spans the whole run."""
        optimizer = self.make_optimizer(self._groups())
        return scheduled(self.trainer, optimizer, self.make_schedule)

    def _groups(self) -> Iterable[Any]:
        if self.decay_norms:
            return self.parameters()
        parameters = list(self.parameters())
        return [
            {"params": [p for p in parameters if p.dim() > 1]},
            {"params": [p for p in parameters if p.dim() <= 1], "weight_decay": 0.0},
        ]


def _accuracy(logits: Tensor, labels: Tensor) -> Tensor:
    return 100 * (logits.argmax(1) == labels).float().mean()


def views(images: Tensor) -> list[Tensor]:
    """Return six views: the images shifted diagonally by -1, 0 and 1 pixels, each also flipped."""
    height, width = images.shape[-2:]
    padded = nn.functional.pad(images, (1, 1, 1, 1), mode="reflect")
    moved = [padded[..., place : place + height, place : place + width] for place in range(3)]
    return [*moved, *(image.flip(-1) for image in moved)]
