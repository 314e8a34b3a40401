"""The models, each with the shape of its batches. Their data are random."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torchvision.models import resnet18

from recipes.images.networks import small_cnn

CONTEXT = 64
"""The tokens per sequence."""


class GPT(nn.Module):
    """A decoder-only transformer; if ``tied``, its output layer shares the weights of its embedding table."""

    def __init__(self, vocabulary: int, width: int, depth: int, tied: bool) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(CONTEXT, width)
        heads = max(2, width // 64)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, heads, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True)
            for _ in range(depth)
        )
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, vocabulary, bias=False)
        if tied:
            nn.init.normal_(self.tokens.weight, std=0.02)
            self.head.weight = self.tokens.weight
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.tokens(tokens) + self.positions.weight
        for layer in self.layers:
            x = layer(x, self.mask, is_causal=True)
        return self.head(self.norm(x))


def medium_cnn() -> nn.Module:
    """Return a CNN of 1.2 million parameters for CIFAR-10's images."""
    return small_cnn(10, 64, 3, "GELU", 0.2).to(memory_format=torch.channels_last)


def random_text(vocabulary: int, samples: int) -> list[Tensor]:
    """Return sequences and their targets."""
    return [torch.randint(vocabulary, (samples, CONTEXT)) for _ in range(2)]


def random_images(samples: int) -> list[Tensor]:
    """Return images of CIFAR-10's size, and their labels."""
    return [torch.randn(samples, 3, 32, 32), torch.randint(10, (samples,))]


@dataclass(frozen=True)
class Model:
    """A network and its batches.

    Attributes:
        network: creates the network.
        batch: draws a batch of a given number of samples.
        batch_size: the samples per worker and step.
        smallest_batch: the fewest samples with which it trains.
        steps: the fewest steps that are timed, by default.
    """

    network: Callable[[], nn.Module]
    batch: Callable[[int], list[Tensor]]
    batch_size: int
    smallest_batch: int
    steps: int


MODELS = {
    "tiny_gpt": Model(partial(GPT, 80, 64, 2, tied=False), partial(random_text, 80), 8, 1, steps=96),
    "gpt_1m": Model(partial(GPT, 1600, 128, 4, tied=True), partial(random_text, 1600), 4, 1, steps=24),
    "gpt_10m": Model(partial(GPT, 8000, 320, 6, tied=True), partial(random_text, 8000), 4, 1, steps=4),
    "medium_cnn": Model(medium_cnn, random_images, 128, 2, steps=12),
    "resnet18": Model(partial(resnet18, num_classes=10), random_images, 32, 2, steps=4),
}
