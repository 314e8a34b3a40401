"""The tables that tell the loops of ``group_loops.py`` which values go where in the messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

NONE = -1
"""The start and the word of padding, and the word of exact elements."""

NO_ROWS = 0, 0, 1.0
"""Lets the loops take the values as they are, instead of a sum of rows."""

NO_ROUNDING = 0, 0, 0
"""Stands for the addresses of noise and residuals in a call that has only exact elements."""


class Run(NamedTuple):
    """Groups, or exact elements, that are consecutive both among the values and in one message.

    Attributes:
        start: the bytes before its first value.
        place: the bytes before it in the messages.
        length: the number of its groups or elements.
        word: the index of its first group's word of noise.
    """

    start: int
    place: int
    length: int
    word: int


def divided(
    parts: Iterable[tuple[int, int, int]], places: Sequence[int], each: int, value_bytes: int, sent_bytes: int
) -> Iterator[Run]:
    """Divide groups or elements equally among messages, and fill the last messages with padding.

    Args:
        parts: the start, the length and the first word of each stretch of values.
        places: where each message's share begins.
        each: the groups or elements of each message.
        value_bytes: the size of one among the values.
        sent_bytes: its size in a message.

    Example:
        >>> [tuple(run) for run in divided([(1000, 3, 7)], [0, 80], 2, 256, 34)]
        [(1000, 0, 2, 7), (1512, 80, 1, 9), (-1, 114, 1, -1)]
    """
    remaining, start, length, word = iter(parts), NONE, 0, NONE
    for place in places:
        filled = 0
        while filled < each:
            if not length:
                start, length, word = next(remaining, (NONE, each, NONE))
            taken = min(length, each - filled)
            yield Run(start, place + filled * sent_bytes, taken, word)
            filled, length = filled + taken, length - taken
            if start != NONE:
                start += taken * value_bytes
            if word != NONE:
                word += taken


def table(runs: Iterable[Run] = ()) -> np.ndarray:
    """Return runs as the loops take them."""
    return np.array([*runs], np.int64).reshape(-1, len(Run._fields))
