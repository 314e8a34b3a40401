"""The tasks: ResNet-18 and a small convolutional network on images, and a character-level GPT."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import torch
from torch import Tensor, nn
from torchvision.models import resnet18

from benchmarks.accuracy.problems.problem import Measure
from benchmarks.accuracy.rows import CHARACTERS
from benchmarks.hosts import images
from recipes.images.networks import small_cnn

HELD_OUT = "held_out"
"""The subfolder whose ``test.pt`` holds a tenth of the training data, and whose ``train.pt`` holds the rest."""


@dataclass(frozen=True)
class Setup:
    """The settings of a task's runs. The command line can change each of the first four.

    Attributes:
        hosts: the number of hosts, with one worker each.
        batch: the batch size per worker.
        steps: the steps of DDP, whose result is the target.
        lr: the peak learning rate of each method's first trial.
        cycle: the fewest batches that are timed together.
    """

    hosts: int
    batch: int
    steps: int
    lr: float
    cycle: int = 24


@dataclass(frozen=True)
class ImageTask:
    """Classify CIFAR-10, or synthetic images if there is no path, with 0.3 million parameters."""

    path: Path | None
    name: ClassVar[str] = "CNN"
    setup: ClassVar[Setup] = Setup(hosts=4, batch=8, steps=600, lr=4e-3)
    measure: ClassVar[Measure] = Measure("accuracy, %", 1)

    def save(self, folder: Path) -> None:
        """Write the inputs and labels of each split."""
        images.save(self.path, folder)
        inputs, labels = torch.load(folder / "train.pt", mmap=True)
        cut = len(labels) // 10
        torch.save((inputs[cut:].clone(), labels[cut:].clone()), folder / HELD_OUT / "train.pt")
        torch.save((inputs[:cut].clone(), labels[:cut].clone()), folder / HELD_OUT / "test.pt")

    def network(self, seed: int) -> nn.Module:
        """Return the initial network."""
        torch.manual_seed(seed)
        return small_cnn(images.CLASSES, 32, 3, "GELU", 0.2)

    def scores(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the metric of each sample."""
        return 100.0 * (logits.argmax(1) == labels)


@dataclass(frozen=True)
class ResNetTask(ImageTask):
    """Classify the same images with torchvision's ResNet-18, from scratch: 11 million parameters."""

    name: ClassVar[str] = "ResNet-18"
    setup: ClassVar[Setup] = Setup(hosts=2, batch=32, steps=192, lr=1e-3, cycle=4)

    def network(self, seed: int) -> nn.Module:
        """Return the initial network."""
        torch.manual_seed(seed)
        return resnet18(num_classes=images.CLASSES)


@dataclass(frozen=True)
class TextTask:
    """Predict the next character of a text file, with the GPT of the task ``characters``: 0.1 million parameters."""

    path: Path
    name: ClassVar[str] = "GPT"
    setup: ClassVar[Setup] = Setup(hosts=4, batch=8, steps=400, lr=8e-3)
    measure: ClassVar[Measure] = Measure("bits per character", 3, lower=True)

    def save(self, folder: Path) -> None:
        """Write the inputs and labels of each split."""
        problem = CHARACTERS(str(self.path))
        for held_out, target in ((False, folder), (True, folder / HELD_OUT)):
            for split, (sequences,) in zip(images.SPLITS, problem.data(held_out), strict=True):
                torch.save((sequences[:, :-1], sequences[:, 1:]), target / f"{split}.pt")

    def network(self, seed: int) -> nn.Module:
        """Return the initial network."""
        problem = CHARACTERS(str(self.path))
        gpt = problem.module().get_submodule("gpt")
        for parameter, value in zip(gpt.parameters(), problem.initial(seed), strict=True):
            parameter.detach().copy_(value)
        return gpt

    def scores(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the metric of each sample."""
        return nn.functional.cross_entropy(logits.mT, labels, reduction="none").mean(1) / math.log(2)


Task = ImageTask | TextTask
