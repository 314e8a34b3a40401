"""The image classifier of :mod:`benchmarks.links.slow_links`, by default with 2.2 million parameters."""

from __future__ import annotations

import math
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn

from benchmarks.hosts.images import CLASSES
from recipes.images.networks import small_cnn


class Classifier(L.LightningModule):
    """A convolutional network and Adam, with a warm-up and a cosine decay of the learning rate.

    Args:
        lr: peak learning rate.
        steps: length of the schedule; None keeps the rate constant.
        seed: seed of the initial weights.
        plain: whether to use SGD without momentum instead of Adam, at 30 times the learning rate.
        medium_cnn: whether to use the recipes' ``medium_cnn``, which has half as many parameters.
        width: channels in the first stage of ``medium_cnn``.
    """

    def __init__(
        self,
        lr: float = 1e-3,
        steps: int | None = None,
        seed: int = 0,
        plain: bool = False,
        medium_cnn: bool = False,
        width: int = 64,
    ) -> None:
        super().__init__()
        self.lr, self.steps, self.plain = lr, steps, plain
        self.right: list[int] = []
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            layers: list[nn.Module] = []
            channels = 3
            for out, halve in ((64, True), (128, True), (256, True), (384, False), (256, True)):
                layers += [nn.Conv2d(channels, out, 3, padding=1, bias=False), nn.GroupNorm(8, out), nn.ReLU()]
                layers += [nn.MaxPool2d(2)] if halve else []
                channels = out
            layers += [nn.Flatten(), nn.Linear(channels * 4, 64), nn.ReLU(), nn.Linear(64, CLASSES)]
            self.net = small_cnn(CLASSES, width, 3, "GELU", 0.2) if medium_cnn else nn.Sequential(*layers)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.net(images), labels)

    def on_validation_epoch_start(self) -> None:
        self.right.append(0)

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        images, labels = batch
        self.right[-1] += int((self.net(images).argmax(1) == labels).sum())

    def configure_optimizers(self) -> Any:
        optimizer: torch.optim.Optimizer
        if self.plain:
            optimizer = torch.optim.SGD(self.parameters(), lr=30 * self.lr)
        else:
            optimizer = torch.optim.Adam(self.parameters(), lr=self.lr)
        if self.steps is None:
            return optimizer
        steps, rise = self.steps, max(1, self.steps // 20)
        decay = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda k: min(1, (k + 1) / rise) * 0.5 * (1 + math.cos(math.pi * min(1, k / steps)))
        )
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": decay, "interval": "step"}}
