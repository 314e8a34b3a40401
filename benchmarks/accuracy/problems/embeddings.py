"""Synthetic problems with a known ground truth, for embedding models in which most rows are rarely updated."""

from dataclasses import dataclass
from functools import cache
from typing import ClassVar

import torch
from torch import Generator, Tensor, nn

from benchmarks.accuracy.problems.modules import OfModule
from benchmarks.accuracy.problems.problem import Measure, Split


def zipf(count: int, shape: tuple[int, ...], generator: Generator) -> Tensor:
    """Sample integers below ``count`` from a Zipf distribution: the k-th has a frequency proportional to 1/k."""
    frequencies = 1 / torch.arange(1, count + 1)
    return torch.multinomial(frequencies, shape.numel(), True, generator=generator).view(shape)


@dataclass(frozen=True)
class MadeUp(OfModule):
    """A synthetic problem with independently drawn training, validation and test samples.

    Attributes:
        learned: number of training samples.
    """

    learned: int = 60_000

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return noisy training samples and noise-free evaluation samples of the same ground truth."""
        return _drawn(self, self.learned, 1, 1.0), _drawn(self, 5000, 2 if held_out else 3, 0.0)

    def draw(self, count: int, truth: Generator, chance: Generator, noise: float) -> Split:
        """Draw samples.

        Args:
            count: number of samples.
            truth: generator of the ground truth, seeded identically for every split.
            chance: generator of the samples, seeded differently for each split.
            noise: scale of the label noise: 1 for training, 0 for evaluation.
        """
        raise NotImplementedError


@cache
def _drawn(problem: MadeUp, count: int, seed: int, noise: float) -> Split:
    return problem.draw(count, Generator().manual_seed(0), Generator().manual_seed(seed), noise)


@dataclass(frozen=True)
class BagOfWords(MadeUp):
    """Classify up to twelve words by the sum of their hidden scores, as a rating from 0 to 3."""

    words: int = 1000
    measure: ClassVar[Measure] = Measure("test/cross_entropy", 3, lower=True)

    def module(self) -> nn.Module:
        """Return summed embeddings followed by a linear layer."""
        return _Bag(self.words, 32)

    def draw(self, count: int, truth: Generator, chance: Generator, noise: float) -> Split:
        """Draw word indices [N, 12], where 0 is padding, and ratings."""
        worth = torch.randn(self.words, generator=truth)
        words = 1 + zipf(self.words - 1, torch.Size((count, 12)), chance)
        words[torch.rand(words.shape, generator=chance) < 0.5] = 0
        return words, (worth[words] * (words > 0)).sum(1).mul(0.5).add(2).clamp(0, 3).long()


class _Bag(nn.Module):
    def __init__(self, words: int, width: int) -> None:
        super().__init__()
        self.words, self.out = nn.Embedding(words, width, padding_idx=0), nn.Linear(width, 4)

    def forward(self, words: Tensor, ratings: Tensor) -> Tensor:
        known = (words > 0).unsqueeze(-1)  # torch.vmap ignores padding_idx
        return nn.functional.cross_entropy(self.out((known * self.words(words)).sum(-2)), ratings)


@dataclass(frozen=True)
class Recommender(MadeUp):
    """Predict users' ratings of items, most of which are rarely rated."""

    learned: int = 200_000
    people: int = 2000
    things: int = 1000
    measure: ClassVar[Measure] = Measure("test/squared_error", 4, lower=True)  # 0.001 is over 1 % of the loss

    def module(self) -> nn.Module:
        """Return a matrix-factorization model."""
        return _Factors(self.people, self.things, 16)

    def draw(self, count: int, truth: Generator, chance: Generator, noise: float) -> Split:
        """Draw users, items, and ratings with noise of standard deviation 0.5."""
        of_people, of_things = (torch.randn(size, 3, generator=truth) for size in (self.people, self.things))
        general = 0.5 * torch.randn(self.things, generator=truth)
        people = torch.randint(self.people, (count,), generator=chance)
        things = zipf(self.things, torch.Size((count,)), chance)
        liked = (of_people[people] * of_things[things]).sum(1) / 3**0.5 * 1.2 + general[things]
        return people, things, liked + 0.5 * noise * torch.randn(count, generator=chance)


class _Factors(nn.Module):
    def __init__(self, people: int, things: int, width: int) -> None:
        super().__init__()
        self.people, self.things, self.general = (
            nn.Embedding(count, size) for count, size in ((people, width), (things, width), (things, 1))
        )
        for embedding in (self.people, self.things, self.general):
            nn.init.normal_(embedding.weight, std=0.1)

    def forward(self, people: Tensor, things: Tensor, ratings: Tensor) -> Tensor:
        liked = (self.people(people) * self.things(things)).sum(-1) + self.general(things).squeeze(-1)
        return nn.functional.mse_loss(liked, ratings)


@dataclass(frozen=True)
class NewToken(MadeUp):
    """Learn one new token for a frozen model: only one embedding row is trained."""

    words: int = 500
    width: int = 64
    measure: ClassVar[Measure] = Measure("test/squared_error", 6, lower=True)  # the loss ends near 0.0002

    def module(self) -> nn.Module:
        """Return the model; only the new row depends on the seed."""
        return _Pretrained(self.words, self.width)

    def draw(self, count: int, truth: Generator, chance: Generator, noise: float) -> Split:
        """Draw sentences [N, 4] that start with the new token, and targets with noise of standard deviation 0.5."""
        model = _Pretrained(self.words, self.width)
        sentences = torch.randint(1, self.words, (count, 4), generator=chance)
        sentences[:, 0] = 0
        with torch.no_grad():
            model.words.weight[0] = torch.randn(self.width, generator=truth)
            wanted = model.answer(sentences)
        return sentences, wanted + 0.5 * noise * torch.randn(wanted.shape, generator=chance)


class _Pretrained(nn.Module):
    def __init__(self, words: int, width: int) -> None:
        super().__init__()
        new = torch.randn(width)
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(0)
            self.words = nn.Embedding(words, width)
            self.text = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 16)).requires_grad_(False)
        self.register_buffer("learns", torch.zeros(words, 1))
        with torch.no_grad():
            self.words.weight[0] = new
            self.learns[0] = 1

    def answer(self, sentences: Tensor) -> Tensor:
        rows = self.words.weight
        rows = self.learns * rows + (1 - self.learns) * rows.detach()  # no gradient for known words
        return self.text(nn.functional.embedding(sentences, rows).sum(-2) / 2)

    def forward(self, sentences: Tensor, wanted: Tensor) -> Tensor:
        return nn.functional.mse_loss(self.answer(sentences), wanted)
