"""Batch sampling and augmentation of whole batches of in-memory images.

torchvision's v2 transforms draw one random crop per batch; the transform here draws one per image.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

Batch = tuple[Tensor, Tensor]
"""Images and labels."""


class Batches:
    """A batch sampler that shards the samples across workers and gives every worker the same number of batches.

    In training, the samples are reshuffled in each epoch, and a remainder that does not fill a batch on every worker is
    dropped. In evaluation every sample occurs exactly once, so batch sizes differ by one. Evaluation uses a fixed
    permutation, because files are sorted by class and the first few batches should be a representative sample.

    With ``shares``, each worker keeps a fixed partition and shuffles only within it.

    Args:
        examples: the total number of samples.
        batch_size: the batch size per worker.
        rank: the index of this worker.
        workers: the number of workers.
        shuffle: whether the batches are for training.
        seed: the seed for shuffling.
        device: the device of the index tensors; None yields lists.
        shares: the sample indices of this worker, or of each simulated worker, whose batches are then interleaved.

    Raises:
        ValueError: if there are too few samples.
    """

    def __init__(
        self,
        examples: int,
        batch_size: int,
        rank: int,
        workers: int,
        shuffle: bool,
        seed: int = 0,
        device: torch.device | None = None,
        shares: Sequence[Tensor] | None = None,
    ) -> None:
        workers_in_all = workers * len(shares or [0])
        fewest = batch_size * workers_in_all if shuffle else workers
        if examples < fewest:
            raise ValueError(
                f"{examples} examples are too few for {workers_in_all} workers with batches of {batch_size}."
            )
        self.examples, self.batch_size, self.rank, self.workers = examples, batch_size, rank, workers
        self.shuffle, self.seed, self.epoch, self.device, self.shares = shuffle, seed, 0, device, shares

    @property
    def sampler(self) -> Batches:
        """This object: Lightning calls ``batch_sampler.sampler.set_epoch``."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Select the permutation of an epoch."""
        self.epoch = epoch

    def __len__(self) -> int:
        """Return the number of batches."""
        if self.shares:
            return sum(len(share) // self.batch_size for share in self.shares)
        if self.shuffle:
            return self.examples // (self.batch_size * self.workers)
        return math.ceil(self.examples / (self.batch_size * self.workers))

    def __iter__(self) -> Iterator[Any]:
        """Yield the batches of one epoch."""
        parts = self._parts()
        yield from parts if self.device is not None else (part.tolist() for part in parts)

    def _parts(self) -> Iterable[Tensor]:
        generator = torch.Generator().manual_seed(self.seed * 1_000_003 + self.epoch if self.shuffle else 0)
        if self.shares:
            generator.manual_seed(generator.initial_seed() * 10_007 + self.rank)
            orders = [share[torch.randperm(len(share), generator=generator)] for share in self.shares]
            steps = zip(*(order.split(self.batch_size) for order in orders), strict=True)
            return [part.to(self.device or "cpu") for step in steps for part in step][: len(self)]
        mine = torch.randperm(self.examples, generator=generator)[self.rank :: self.workers].to(self.device or "cpu")
        if not self.shuffle:
            return mine.tensor_split(len(self))
        # Lazily: a large text has millions of batches, and each view takes more memory than its indices.
        return (mine.narrow(0, batch * self.batch_size, self.batch_size) for batch in range(len(self)))


def skewed(labels: Sequence[int] | Tensor, workers: int, concentration: float, seed: int) -> list[Tensor]:
    """Partition the samples into equally large non-IID shares, each with its own class proportions.

    The proportions are drawn from a symmetric Dirichlet distribution, as in Hsu, Qi, Brown, "Measuring the Effects of
    Non-Identical Data Distribution for Federated Visual Classification", 2019, https://arxiv.org/abs/1909.06335. The
    shares are drawn one after another; when a class is exhausted, the remaining classes fill the share.

    Args:
        labels: the class of each sample.
        workers: the number of shares.
        concentration: the Dirichlet parameter: 0.1 gives most workers one or two classes, 100 is nearly IID.
        seed: the random seed, which must be the same on all workers.

    Raises:
        ValueError: if the concentration is not positive.
    """
    if concentration <= 0:
        raise ValueError(f"data.dirichlet must be above 0, got {concentration}.")
    draw = np.random.default_rng(seed)
    _, classes = np.unique(torch.as_tensor(labels).cpu().numpy(), return_inverse=True)
    rows = [draw.permutation(np.flatnonzero(classes == label)) for label in range(classes.max() + 1)]
    shares = []
    for _ in range(workers):
        wanted, taken = draw.dirichlet([concentration] * len(rows)), np.zeros(len(rows), dtype=int)
        left = np.array([len(row) for row in rows])
        while missing := len(classes) // workers - taken.sum():
            chances = wanted * (left > taken)
            chances = chances if chances.any() else left - taken
            taken += np.minimum(draw.multinomial(missing, chances / chances.sum()), left - taken)
        shares.append(torch.from_numpy(np.concatenate([row[:count] for row, count in zip(rows, taken, strict=True)])))
        rows = [row[count:] for row, count in zip(rows, taken, strict=True)]
    return shares


class TensorBatches(Dataset):
    """Images and labels in CPU or GPU memory, indexed by a whole batch at a time."""

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images, self.labels = images, labels

    def __getitem__(self, rows: Tensor) -> Batch:
        return self.images[rows], self.labels[rows]


class CropAndFlip(nn.Module):
    """Random crop with reflection padding and random horizontal flip, drawn independently for each image.

    Both are a single gather, with a precomputed table of the source pixels of every crop and flip.

    Args:
        crop: the padding in pixels on each side; 0 disables cropping.
        flip: whether images are randomly flipped.
        generator: the random number generator, on the CPU.
    """

    def __init__(self, crop: int, flip: bool, generator: torch.Generator) -> None:
        super().__init__()
        self.crop, self.flip, self.generator = crop, flip, generator
        self._table: Tensor | None = None
        self._made_for: tuple[int, int, torch.device] | None = None

    def forward(self, images: Tensor) -> Tensor:
        """Augment a batch."""
        if not (self.crop or self.flip):
            return images
        count, channels, height, width = images.shape
        choices = self._choices(count).to(images.device, non_blocking=True)  # avoids a host-device sync
        pixels = self._table_for(height, width, images.device)[choices]
        return images.flatten(2).gather(2, pixels[:, None].expand(-1, channels, -1)).view_as(images)

    def _choices(self, count: int) -> Tensor:
        """Draw a table row for each image. On so few numbers, NumPy's arithmetic is ten times faster than torch's."""
        places = 2 * self.crop + 1
        top = left = np.zeros(count, dtype=np.int64)
        if self.crop:
            top, left = torch.randint(places, (2, count), generator=self.generator).numpy()
        mirrored = torch.rand(count, generator=self.generator).numpy() < 0.5 if self.flip else 0
        return torch.from_numpy((2 * top + mirrored) * places + left)

    def _table_for(self, height: int, width: int, device: torch.device) -> Tensor:
        """Return the source pixels of every choice, ordered by top offset, flip and left offset."""
        if self._table is None or self._made_for != (height, width, device):
            rows, columns = (_windows(size, self.crop) for size in (height, width))
            views = torch.stack([columns, columns.flip(1)])
            pixels = rows[:, None, None, :, None] * width + views[None, :, :, None, :]
            self._table, self._made_for = pixels.flatten(0, 2).flatten(1).to(device), (height, width, device)
        return self._table


def _windows(size: int, padding: int) -> Tensor:
    """Return the indices of every window of length ``size`` in a reflection-padded row of that length."""
    return torch.from_numpy(np.pad(np.arange(size), padding, mode="reflect")).unfold(0, size, 1)


class Normalize(nn.Module):
    """Convert uint8 images to floats with mean 0 and standard deviation 1.

    torchvision's transform copies its statistics to the device for every batch, which forces a host-device sync.

    Args:
        mean: the mean of each channel, in [0, 1].
        std: the standard deviation of each channel.
    """

    def __init__(self, mean: Sequence[float], std: Sequence[float]) -> None:
        super().__init__()
        self.mean, self.std = (255 * torch.tensor(values)[:, None, None] for values in (mean, std))

    def forward(self, images: Tensor) -> Tensor:
        """Normalize a batch."""
        if self.mean.device != images.device:
            self.mean, self.std = self.mean.to(images.device), self.std.to(images.device)
        return (images - self.mean) / self.std
