"""The papers' tasks, shortened: what both sides of a comparison train, and on how many processes.

Our side reads its hyperparameters from ``conf/``. A task's overrides only shrink the run, and the other side has its
own statement of the hyperparameters. A wrong line in ``conf/`` therefore makes the sides differ.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from torch import nn

from benchmarks.parity import data
from recipes.images import networks

SEED = 1
"""The default seed of ``slowmo-train`` and of ``fairseq-train``."""

SGD = {"momentum": 0.9, "nesterov": True, "weight_decay": 1e-4}

BASE_RATE, BASE_BATCH, WARMUP_EPOCHS = 0.1, 256, 5
"""The rule of Goyal et al.: the learning rate warms up from that of 256 images to one in proportion to the batch."""


@dataclass(frozen=True)
class Protocol:
    """The global batch size, the epochs, and the epochs at which the learning rate drops tenfold."""

    batch: int
    epochs: int
    drops: tuple[int, ...]


PROTOCOLS = {"cifar10": Protocol(4096, 200, (100, 150, 175)), "imagenet": Protocol(8192, 90, (30, 60, 80))}
"""The settings of SlowMo's Table 1."""


@dataclass(frozen=True)
class Images:
    """Image classification with Nesterov SGD. The drops of the learning rate keep their fractions of the run.

    Args:
        protocol: the data set whose schedule and input pipeline are used.
        epochs: the number of epochs.
        steps_per_epoch: the number of updates in an epoch.
        batch_size: the number of images per process and update.
        processes: the number of processes.
        full_size: whether the network is the paper's, of which only the first and last weights are recorded. Otherwise
            it is a narrow ResNet-8.
    """

    protocol: Literal["cifar10", "imagenet"]
    epochs: int
    steps_per_epoch: int
    batch_size: int = 8
    processes: int = 4
    full_size: bool = False

    @property
    def steps(self) -> int:
        """The number of updates."""
        return self.epochs * self.steps_per_epoch

    def write_data(self, root: Path) -> None:
        """Write enough images for an epoch."""
        data.write_images(root, self.steps_per_epoch * self.batch_size * self.processes)

    def overrides(self, root: Path) -> list[str]:
        """Return the arguments of ``slowmo-train`` that shrink an experiment to this task."""
        words = [
            f"data.batch_size={self.batch_size}",
            f"trainer.max_epochs={self.epochs}",
            f"trainer.limit_train_batches={self.steps_per_epoch}",
            "metric=val/loss",
        ]
        if self.protocol == "cifar10":
            words += [f"data.cache={root.with_name('cache')}"]
        else:
            pixels = 64 if self.full_size else 32
            words += [f"data.size={pixels}", f"data.resize={pixels}", "data.num_workers=0"]
        if not self.full_size:
            words += ["model.network._target_=benchmarks.parity.tasks.narrow_resnet"]
        return words

    def network(self) -> nn.Module:
        """Return the other side's network, with the first weights that the recipes' seed gives."""
        torch.manual_seed(SEED)
        if not self.full_size:
            return narrow_resnet().double()
        build = networks.cifar_resnet18 if self.protocol == "cifar10" else networks.imagenet_resnet50
        return build(zero_init_residual=True).double()

    def learning_rate(self, step: int) -> float:
        """Return the other side's learning rate for an update, counted from 0."""
        paper = PROTOCOLS[self.protocol]
        peak = BASE_RATE * paper.batch / BASE_BATCH
        warmed_up = min(1, (step + 1) / (WARMUP_EPOCHS * self.steps_per_epoch + 1))
        drops = sum(step * paper.epochs >= epoch * self.steps for epoch in paper.drops)
        return (BASE_RATE + warmed_up * (peak - BASE_RATE)) / 10**drops


def narrow_resnet(**_: object) -> nn.Module:
    """Build a ResNet-8 with four channels in its first stage, whatever the replaced network's arguments were."""
    return networks.CifarResNet(depth=8, classes=data.CLASSES, width=4)


@dataclass(frozen=True)
class Translation:
    """Translation with the architecture, the dropout and the Adam of WMT'16.

    Args:
        steps: the number of updates.
        processes: the number of processes.
        accumulate: the number of batches per process and update.
        warmup_steps: a shorter warm-up, so that the run reaches the decay; None keeps the paper's.
        width: the size of the embeddings. The encoder and the decoder have one layer each.
        max_tokens: the largest batch of a process.
        sentences: the number of training pairs.
    """

    steps: int
    processes: int = 2
    accumulate: int = 1
    warmup_steps: int | None = None
    width: int = 16
    max_tokens: int = 128
    sentences: int = 270

    full_size = False  # two workers with the big transformer do not fit in memory

    def write_data(self, root: Path) -> None:
        """Write the binarized corpus."""
        data.write_sentences(root, self.sentences)

    def sizes(self) -> dict[str, int]:
        """Return the settings of fairseq's architecture that differ from the big transformer's."""
        sizes = {"layers": 1, "embed_dim": self.width, "ffn_embed_dim": 2 * self.width, "attention_heads": 2}
        return {f"{side}_{name}": size for side in ("encoder", "decoder") for name, size in sizes.items()}

    def overrides(self, root: Path) -> list[str]:
        """Return the arguments of ``slowmo-train`` that shrink an experiment to this task."""
        words = [
            f"data.max_tokens={self.max_tokens}",
            "data.num_workers=0",
            f"trainer.max_steps={self.steps}",
            f"trainer.accumulate_grad_batches={self.accumulate}",
            "metric=val/loss",
        ]
        if self.warmup_steps is not None:
            words += [f"schedule.warmup_steps={self.warmup_steps}"]
        return words + [f"+model.settings.{name}={size}" for name, size in self.sizes().items()]


Task = Images | Translation
