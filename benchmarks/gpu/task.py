"""What the programs learn, and what a run of one of them reports."""

from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from lightning_slowmo.communication.checksums import checksums

WORDS, LENGTH = 64, 32
SAMPLES, HELD_OUT, BATCH = 4096, 128, 16


class Run(NamedTuple):
    """One program with one strategy. ``folder`` is for its files, and all its processes share it."""

    program: str
    strategy: str
    processes: int
    steps: int
    device: torch.device
    folder: Path


class Outcome(NamedTuple):
    """A rank's result: the loss on held-out data before and after training, and the checksums of its last weights."""

    first_loss: float
    loss: float
    weights: list[int]
    resumed_weights: list[int] | None = None


def sequences(count: int, seed: int) -> Tensor:
    """Return sequences in which each token exceeds the previous one by 0, 1 or 2, so the best loss is log 3."""
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(WORDS, (count, 1), generator=generator)
    return (starts + torch.randint(3, (count, LENGTH + 1), generator=generator).cumsum(1)) % WORDS


def images(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return noisy images, and as their labels the channel that is brighter than the others."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(3, (count,), generator=generator)
    return torch.randn(count, 3, 8, 8, generator=generator) + 0.3 * torch.eye(3)[labels, :, None, None], labels


def weights_of(model: nn.Module) -> list[int]:
    """Collective: return a checksum of each whole parameter."""
    whole = [p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters()]
    return checksums(p.detach() for p in whole).tolist()
