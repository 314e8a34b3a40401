"""Writes CIFAR-10 or synthetic images once, and gives each host's worker its share of them."""

import random
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

CLASSES = 10
SPLITS = ("train", "test")


def load_images(path: Path, folder: Path) -> None:
    """Convert CIFAR-10, in any form that the recipes read, to shuffled tensors in ``folder``."""
    from recipes.images.files import read_cifar10  # the workers import this module, and do not need torchvision

    data = read_cifar10(path)
    for split in SPLITS:
        order = list(range(len(data[f"{split}_labels"])))
        random.Random(0).shuffle(order)  # the images are sorted by class, and some evaluations use only a prefix
        images = data[f"{split}_images"][order].contiguous(memory_format=torch.channels_last)
        torch.save((images, data[f"{split}_labels"][order]), folder / f"{split}.pt")


def prepare(images: Tensor, generator: torch.Generator | None = None) -> Tensor:
    """Scale uint8 images to [-1, 1]; with a generator, also flip a random half horizontally."""
    if images.dtype != torch.uint8:
        return images
    images = images.float().div_(127.5).sub_(1)
    if generator is None:
        return images
    mirrored = torch.rand(len(images), generator=generator) < 0.5
    return torch.where(mirrored[:, None, None, None], images.flip(3), images)


def save(path: Path | None, folder: Path) -> None:
    """Write ``train.pt`` and ``test.pt``, with uint8 images and labels, for the workers to memory-map.

    Args:
        path: the folder or archive of CIFAR-10; None generates synthetic images.
        folder: the output folder.
    """
    if path is not None:
        load_images(path, folder)
        return
    generator = torch.Generator().manual_seed(0)
    prototypes = nn.functional.interpolate(torch.randn(CLASSES, 3, 8, 8, generator=generator), 32, mode="bilinear")
    for split, count in (("train", 20_000), ("test", 2_000)):
        labels = torch.randint(CLASSES, (count,), generator=generator)
        images = torch.empty(count, 3, 32, 32, dtype=torch.uint8)
        for rows in torch.arange(count).split(1000):
            noisy = prototypes[labels[rows]] + 2 * torch.randn(len(rows), 3, 32, 32, generator=generator)
            images[rows] = noisy.mul_(40).add_(128).clamp_(0, 255).byte()
        torch.save((images, labels), folder / f"{split}.pt")


class Batches(IterableDataset):
    """An infinite stream of random batches from this worker's shard of the training images.

    Args:
        folder: the output folder of :func:`save`.
        rank: this worker's rank.
        size: number of workers.
        batch: batch size per worker.
        seed: seed of the sharding and sampling; the same on all workers.
    """

    def __init__(self, folder: Path, rank: int, size: int, batch: int, seed: int) -> None:
        self.images, self.labels = torch.load(folder / "train.pt", weights_only=True, mmap=True)
        self.share = torch.randperm(len(self.labels), generator=torch.Generator().manual_seed(seed))[rank::size]
        self.batch = batch
        self.generator = torch.Generator().manual_seed(1000 * seed + rank)

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        while True:
            rows = self.share[torch.randint(len(self.share), (self.batch,), generator=self.generator)]
            yield prepare(self.images[rows], self.generator), self.labels[rows]


class TestShare(IterableDataset):
    """This worker's shard of the test images, in batches.

    Args:
        folder: the output folder of :func:`save`.
        rank: this worker's rank.
        size: number of workers.
        most: maximum number of test images over all workers.
    """

    def __init__(self, folder: Path, rank: int, size: int, most: int) -> None:
        images, labels = torch.load(folder / "test.pt", weights_only=True, mmap=True)
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))[:most][rank::size]
        self.images, self.labels = images[order], labels[order]

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        for rows in torch.arange(len(self.labels)).split(100):
            yield prepare(self.images[rows]), self.labels[rows]
