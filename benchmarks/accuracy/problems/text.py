"""Character-level language modelling on any text file, with a small version of the recipes' GPT."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

from torch import Tensor, nn

from benchmarks.accuracy.problems.modules import OfModule
from benchmarks.accuracy.problems.problem import Measure, Split
from recipes.storage.lines import read_text
from recipes.text.data import Pieces
from recipes.text.gpt import GPT
from recipes.text.tokens import Characters

SHARE = 0.1
"""Fraction at the end of the text that is the test split; the same fraction of the rest is held out for tuning."""

EMBEDDING = 0.1
"""Standard deviation of the embeddings."""


@dataclass(frozen=True)
class Text(OfModule):
    """Next-character prediction, as a :class:`~benchmarks.accuracy.problems.Problem`.

    Attributes:
        path: the text file, optionally gzip-compressed.
        length: context length in characters.
        layers: number of transformer blocks.
        width: width of the residual stream.
        heads: number of attention heads.
        evaluated: the most sequences to evaluate on, evenly spaced over their split; None takes all.
    """

    path: str
    length: int = 32
    layers: int = 1
    width: int = 32
    heads: int = 4
    evaluated: int | None = None
    measure: ClassVar[Measure] = Measure("test/bits_per_character", 3, lower=True)
    hidden_in: ClassVar[tuple[str, ...]] = ("gpt.blocks.",)

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the splits as sequences [N, length + 1]; consecutive sequences overlap by one character."""
        end = round(len(self._tokens) * (1 - SHARE))
        parts = self._tokens[:end], self._tokens[end:]
        if held_out:
            middle = round(end * (1 - SHARE))
            parts = self._tokens[:middle], self._tokens[middle:end]
        learn, rating = (Pieces(part, self.length) for part in parts)
        if not len(rating):
            raise ValueError(f"The text is too short: its evaluation split has under {self.length + 1} characters.")
        stride = math.ceil(len(rating) / (self.evaluated or len(rating)))
        return (learn[list(range(len(learn)))],), (rating[list(range(0, len(rating), stride))],)

    def initial(self, seed: int) -> list[Tensor]:
        """Return the initial parameters of one model, in the GPT's order.

        The GPT's standard deviation of 0.02 suits widths of about 1,000. A model this narrow needs larger weights, or
        AdamW plateaus for a long time at the unigram distribution.
        """
        values = super().initial(seed)
        for place, value in enumerate(values):
            if value.dim() == 2:
                value *= (1 / math.sqrt(self.width) if place in self.hidden else EMBEDDING) / 0.02
        return values

    def rating(self, values: Sequence[Tensor], split: Split) -> float:
        """Return the loss in bits per character."""
        return super().rating(values, split) / math.log(2)

    @cached_property
    def _tokens(self) -> Tensor:
        return self._characters.encode(self._text)

    @cached_property
    def _characters(self) -> Characters:
        return Characters(self._text, len(set(self._text)))

    @cached_property
    def _text(self) -> str:
        return read_text(Path(self.path))

    def module(self) -> nn.Module:
        """Return the GPT with a cross-entropy loss."""
        return _Learner(GPT(len(self._characters.characters), self.length, self.layers, self.width, self.heads))


class _Learner(nn.Module):
    def __init__(self, gpt: GPT) -> None:
        super().__init__()
        self.gpt = gpt

    def forward(self, pieces: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.gpt(pieces[:, :-1]).flatten(0, 1), pieces[:, 1:].flatten())
