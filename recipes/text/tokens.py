"""Tokenizers: one token per character, or byte-level byte-pair encoding (BPE)."""

import re
import sys
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import pairwise
from typing import Literal

import numpy as np
import torch
from torch import Tensor

Kind = Literal["character", "byte_pair"]

Pair = tuple[int, int]

END = -1
"""Separator between words in the sequence in which pairs are counted."""

WORDS = re.compile(r"\s?\S+|\s")
"""Pre-tokenization: a word with the preceding space. Merges do not cross these boundaries."""


class Characters:
    """One token for each distinct character of a text, numbered in code-point order.

    Args:
        text: the text, whole or in chunks.
        size: the maximum size of the vocabulary.

    Raises:
        ValueError: if the text has more distinct characters than ``size``.
    """

    def __init__(self, text: str | Iterable[str], size: int) -> None:
        occurs = np.zeros(sys.maxunicode + 1, dtype=bool)
        for chunk in _chunks(text):
            occurs[_code_points(chunk)] = True
        self.characters = [chr(code) for code in np.flatnonzero(occurs)]
        self._tokens = np.where(occurs, occurs.cumsum() - 1, -1)  # by code point
        if len(self.characters) > size:
            raise ValueError(
                f"The text has {len(self.characters)} different characters, more than vocabulary={size}. Raise "
                "data.vocabulary, or use data.tokens=byte_pair."
            )

    def encode(self, text: str) -> Tensor:
        """Return the tokens of a text.

        Raises:
            KeyError: if a character is not in the vocabulary.
        """
        tokens = self._tokens[_code_points(text)]
        if tokens.min(initial=0) < 0:
            raise KeyError(text[tokens.argmin()])
        return torch.from_numpy(tokens)

    def decode(self, tokens: Tensor) -> str:
        """Return the text of a token sequence."""
        return "".join(self.characters[token] for token in tokens.tolist())


class BytePairs:
    """Byte-level BPE: merges the most frequent pair of adjacent tokens until the vocabulary is full.

    Sennrich, Haddow, Birch, "Neural Machine Translation of Rare Words with Subword Units", ACL 2016,
    https://arxiv.org/abs/1508.07909, on bytes instead of characters, so that no text has unknown tokens. Memory grows
    with the number of distinct words, not with the length of the text.

    Args:
        text: the text from which the merges are learned, whole or in chunks that are cut before white space.
        size: the size of the vocabulary, at least 256.

    Raises:
        ValueError: if ``size`` is below 256.
    """

    def __init__(self, text: str | Iterable[str], size: int) -> None:
        if size < 256:
            raise ValueError(f"vocabulary must be at least 256 for byte_pair, got {size}.")
        words: Counter[str] = Counter()
        for chunk in _chunks(text):
            words.update(WORDS.findall(chunk))
        tokens, weights = array("i", [END]), array("q", [0])  # all distinct words, separated by END
        for word, count in words.items():
            tokens.extend([*word.encode(), END])
            weights.extend([count] * (len(tokens) - len(weights)))
        left, right = (array("i", range(step, len(tokens) + step)) for step in (-1, 1))  # a doubly linked list
        pairs: Counter[Pair] = Counter()
        # Positions of each pair's first token. Entries become stale and are checked when they are used.
        places: defaultdict[Pair, array[int]] = defaultdict(partial(array, "i"))
        for place, pair in enumerate(pairwise(tokens)):
            if END not in pair:
                pairs[pair] += weights[place]
                places[pair].append(place)
        queue = [(-count, -a, -b) for (a, b), count in pairs.items()]
        heapify(queue)
        self.merges: dict[Pair, int] = {}
        while queue and len(self.merges) < size - 256:
            count, first, second = heappop(queue)
            best = -first, -second
            if pairs[best] != -count:  # stale entry: the count has decreased
                if pairs[best]:
                    heappush(queue, (-pairs[best], first, second))
                continue
            token = self.merges[best] = 256 + len(self.merges)
            new = set()
            for place in sorted(places.pop(best)):
                other = right[place]
                if (tokens[place], tokens[other]) != best:
                    continue
                before, after, weight = left[place], right[other], weights[place]
                tokens[place], tokens[other], right[place], left[after] = token, END, after, place
                pairs[best] -= weight
                for start, removed, added in (
                    (before, (tokens[before], best[0]), (tokens[before], token)),
                    (place, (best[1], tokens[after]), (token, tokens[after])),
                ):
                    if END not in added:
                        pairs[removed] -= weight
                        pairs[added] += weight
                        places[added].append(start)
                        new.add(added)
            for pair in filter(pairs.get, new):
                heappush(queue, (-pairs[pair], -pair[0], -pair[1]))
        self.known: dict[str, list[int]] = {}  # the tokens of each word
        place = right[0]
        for word in words:
            known = self.known[word] = []
            while tokens[place] != END:
                known.append(tokens[place])
                place = right[place]
            place = right[place]

    def encode(self, text: str) -> Tensor:
        """Return the tokens of a text."""
        words = WORDS.findall(text)
        for word in set(words).difference(self.known):
            tokens = list(word.encode())
            while pairs := [pair for pair in pairwise(tokens) if pair in self.merges]:
                first = min(pairs, key=self.merges.__getitem__)
                tokens = _merged(tokens, first, self.merges[first])
            self.known[word] = tokens
        return torch.tensor([token for word in words for token in self.known[word]], dtype=torch.long)

    def decode(self, tokens: Tensor) -> str:
        """Return the text of a token sequence."""
        spelled = {token: bytes([token]) for token in range(256)}
        for (left, right), token in self.merges.items():
            spelled[token] = spelled[left] + spelled[right]
        return b"".join(spelled[token] for token in tokens.tolist()).decode(errors="replace")


def _chunks(text: str | Iterable[str]) -> Iterable[str]:
    return [text] if isinstance(text, str) else text


def _code_points(text: str) -> np.ndarray:
    return np.frombuffer(text.encode("utf-32-le", "surrogatepass"), dtype="<u4")


def _merged(tokens: list[int], pair: Pair, token: int) -> list[int]:
    """Replace every occurrence of a pair by one token, from left to right."""
    merged: list[int] = []
    place = 0
    while place < len(tokens):
        if tuple(tokens[place : place + 2]) == pair:
            merged.append(token)
            place += 2
        else:
            merged.append(tokens[place])
            place += 1
    return merged
