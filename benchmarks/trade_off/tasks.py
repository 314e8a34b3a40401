"""The race's images, and the part of them that its tuning holds out."""

from dataclasses import dataclass
from pathlib import Path

import torch

from benchmarks.hosts import images

HELD_OUT = "held_out"
"""The subfolder whose ``test.pt`` holds a tenth of the training data, and whose ``train.pt`` holds the rest."""


@dataclass(frozen=True)
class ImageTask:
    """CIFAR-10, or synthetic images if there is no path."""

    path: Path | None

    def save(self, folder: Path) -> None:
        """Write the inputs and labels of each split."""
        images.save(self.path, folder)
        inputs, labels = torch.load(folder / "train.pt", mmap=True)
        cut = len(labels) // 10
        torch.save((inputs[cut:].clone(), labels[cut:].clone()), folder / HELD_OUT / "train.pt")
        torch.save((inputs[:cut].clone(), labels[:cut].clone()), folder / HELD_OUT / "test.pt")
