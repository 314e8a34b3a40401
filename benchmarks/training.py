"""The training loop of the benchmarks that train a real network with the Trainer, with a process on each host."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence

import lightning as L
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks.contenders import Row


class Learner(L.LightningModule):
    """Trains a network to predict a class for each sample or token. A subclass configures the optimizer."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        inputs, labels = batch
        return nn.functional.cross_entropy(self.network(inputs).flatten(0, -2), labels.flatten())


def fit(
    learner: Learner, loader: DataLoader, row: Row, addresses: Sequence[str], steps: int, accumulate: int = 1
) -> None:
    """Collective: train without logs, checkpoints or validation, in a process that ``run_trainers`` has started.

    Args:
        learner: the module.
        loader: this worker's batches.
        row: the strategy.
        addresses: the address of each worker's host.
        steps: the number of optimizer steps.
        accumulate: batches per optimizer step.
    """
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=len(addresses),
        strategy=row.strategy(),
        max_steps=steps,
        accumulate_grad_batches=accumulate,
        use_distributed_sampler=False,
        barebones=True,
        callbacks=row.callback([*addresses]) if row.callback else None,
    )
    trainer.fit(learner, loader)
