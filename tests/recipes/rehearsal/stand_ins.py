"""The tiny networks and data on which the papers' rows are rehearsed."""

from pathlib import Path
from typing import Any

import lightning as L
import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_slowmo.algorithms.slowmo import SlowMomentum
from recipes.images import Digits
from recipes.images.networks import ScaledLinear

SLOW_MOMENTUM = "rehearsal/slow_momentum"
"""The metric that :class:`LogSlowUpdates` logs."""


class RepeatedDigits(Digits):
    """The handwritten digits, repeated to a number of training images. Of a row's data it keeps the batch size."""

    def __init__(self, images: int, batch_size: int, seed: int, **_: Any) -> None:
        super().__init__(batch_size, mean=(0.305,), std=(0.376,), seed=seed)
        self.count = images

    def read(self) -> dict[str, torch.Tensor]:
        splits = super().read()
        rows = torch.arange(self.count) % len(splits["train_labels"])
        return splits | {name: splits[name][rows] for name in ("train_images", "train_labels")}


def classifier(**_: Any) -> nn.Module:
    """Build a network of 9,738 parameters. Its normalization lets it train at a ResNet's rates, up to 3.2."""
    hidden = nn.Linear(64, 128, bias=False), nn.BatchNorm1d(128), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, ScaledLinear(128, 10, scale=0.25))


def write_counting(root: Path, sentences: int) -> Path:
    """Binarize a corpus whose sentences count upwards from one of 60 numbers, in both languages; return its folder."""
    from recipes.translation.text import RawText

    draw, text = np.random.default_rng(0), root / "text"
    text.mkdir(parents=True)
    for split, count in (("train", sentences), ("valid", 8), ("test", 8)):
        numbers = (draw.integers(60, size=(count, 1)) + np.arange(7)) % 60
        for language in ("en", "de"):
            np.savetxt(text / f"{split}.{language}", numbers, fmt="%d")
    RawText(merges=None).write(str(text), "en", "de", root / "binarized")
    return root / "binarized"


class LogSlowUpdates(L.Callback):
    """Logs the slow momentum factor at each slow update, which no count of bytes tells from a plain average."""

    def on_train_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        def log(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            if isinstance(optimizer, SlowMomentum):
                trainer.logger.log_metrics(
                    {SLOW_MOMENTUM: optimizer.param_groups[0]["momentum"]}, trainer.global_step - 1
                )

        self._hook = register_optimizer_step_post_hook(log)

    def on_train_end(self, *_: Any) -> None:
        self._hook.remove()

    def on_exception(self, *_: Any) -> None:
        if hasattr(self, "_hook"):
            self._hook.remove()
