"""Modules with the habits of lightning-hydra-template's users."""

import os
import signal
from pathlib import Path

import lightning as L
import torch
import wandb
from lightning.pytorch.loggers import WandbLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import Accuracy


class Network(nn.Sequential):
    def __init__(self, sizes):
        super().__init__(nn.Linear(*sizes[:2]), nn.ReLU(), nn.Dropout(0.1), nn.Linear(*sizes[1:]))


class Classifier(L.LightningModule):
    def __init__(self, net: nn.Module, optimizer: torch.optim.Optimizer, loss):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.net, self.accuracy = net, Accuracy("multiclass", num_classes=2)
        self.loss = nn.CrossEntropyLoss(label_smoothing=loss.smoothing)

    def training_step(self, batch, batch_idx):
        if self.global_step == 19 and self.trainer.is_global_zero and Path("kill").exists():
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        loss = self.loss(self.net(batch[0]), batch[1])
        self.log("train/loss", loss, on_step=False, on_epoch=True, sync_dist=True, prog_bar=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.evaluate("val", *batch)

    def test_step(self, batch, batch_idx):
        self.evaluate("test", *batch)

    def evaluate(self, stage, points, labels):
        self.accuracy(self.net(points), labels)
        self.log(f"{stage}/acc", self.accuracy)
        self.log(f"{stage}/loss", self.loss(self.net(points), labels), sync_dist=True)

    def on_validation_epoch_end(self):
        if isinstance(self.logger, WandbLogger) and self.trainer.is_global_zero:
            wandb.log({"first_layer_norm": self.net[0].weight.norm().item()})

    def configure_optimizers(self):
        return self.hparams.optimizer(params=self.trainer.model.parameters())


class Blobs(L.LightningDataModule):
    def __init__(self, batch_size: int, cache: str = None):  # noqa: RUF013
        super().__init__()
        self.save_hyperparameters(logger=False)

    def setup(self, stage):
        self.per_device = self.hparams.batch_size // self.trainer.world_size
        points = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
        self.samples = TensorDataset(points, (points.sum(1) > 0).long())

    def train_dataloader(self):
        return DataLoader(self.samples, self.per_device, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.samples, 128)

    test_dataloader = val_dataloader
