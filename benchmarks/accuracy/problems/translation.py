"""Decoder-only translation with the recipes' GPT, which reads the source sentence and predicts the target."""

import re
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor, nn

from benchmarks.accuracy.problems.problem import Measure, Split
from benchmarks.accuracy.problems.text import SHARE, Text
from recipes.storage.lines import read_pairs
from recipes.storage.sources import text_folder
from recipes.text.gpt import GPT

PADDING, UNKNOWN, END, KNOWN = range(4)
SILENT = -100
"""The target that cross-entropy ignores."""


@dataclass(frozen=True)
class Translation(Text):
    """Word-level translation, with a joint vocabulary of the most frequent words.

    Attributes:
        path: a clone or archive of Multi30k, or a folder with ``train.en.gz`` and ``train.de.gz``.
        length: maximum sentence length in words; longer pairs are dropped.
        words: vocabulary size.
    """

    length: int = 14
    layers: int = 2
    width: int = 64
    words: int = 2000
    measure: ClassVar[Measure] = Measure("test/bits_per_word", 3, lower=True)

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the splits: input tokens [N, 2 length + 1], and the target at each position."""
        end = round(len(self._pairs[0]) * (1 - SHARE))
        middle = round(end * (1 - SHARE)) if held_out else end
        parts = (slice(middle), slice(middle, end if held_out else None))
        learn, rating = (tuple(each[part] for each in self._pairs) for part in parts)
        return learn, rating

    @cached_property
    def _pairs(self) -> Split:
        """All sentence pairs, shuffled."""
        files = (text_folder(self.path) / f"train.{language}.gz" for language in ("en", "de"))
        pairs = [tuple(re.findall(r"\w+|[^\w\s]", side.lower()) for side in pair) for pair in read_pairs(*files)]
        pairs = [pair for pair in pairs if max(map(len, pair)) <= self.length]
        frequent = Counter(word for pair in pairs for side in pair for word in side).most_common(self.words - KNOWN)
        numbers = {word: number for number, (word, _) in enumerate(frequent, KNOWN)}
        read = torch.full((len(pairs), 2 * self.length + 1), PADDING)
        say = torch.full(read.shape, SILENT)
        for i, sides in enumerate(pairs):
            source, target = (torch.tensor([numbers.get(word, UNKNOWN) for word in side]) for side in sides)
            start = self.length - len(source)
            read[i, start : self.length + 1 + len(target)] = torch.cat([source, torch.tensor([END]), target])
            say[i, self.length : self.length + 1 + len(target)] = torch.cat([target, torch.tensor([END])])
        say[say == UNKNOWN] = SILENT
        order = torch.randperm(len(pairs), generator=torch.Generator().manual_seed(0))
        return read[order], say[order]

    def module(self) -> nn.Module:
        """Return the GPT with a cross-entropy loss on the target sentence only."""
        return _Translator(GPT(self.words, 2 * self.length + 1, self.layers, self.width, self.heads))


class _Translator(nn.Module):
    def __init__(self, gpt: GPT) -> None:
        super().__init__()
        self.gpt = gpt

    def forward(self, read: Tensor, say: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.gpt(read).flatten(0, 1), say.flatten(), ignore_index=SILENT)
