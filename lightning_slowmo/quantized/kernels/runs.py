"""The tables that tell the loops of ``group_loops.py`` and ``tile_loops.py`` which values go where in messages."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

NONE = -1
"""The start and the word of padding, and the word of exact elements."""

NO_ROWS = 0, 0, 1.0
"""Lets the loops take the values as they are, instead of a sum of rows."""

NO_ROUNDING = 0, 0, 0
"""Stands for the addresses of noise and residuals in a call that only copies."""


class Run(NamedTuple):
    """Groups, or exact elements, that are equidistant among the values and consecutive in one message.

    Attributes:
        start: the bytes before its first value.
        place: the bytes before it in the messages.
        length: the number of its groups or elements.
        word: the index of its first group's word of noise.
        stride: the bytes from one to the next among the values.
    """

    start: int
    place: int
    length: int
    word: int
    stride: int


def divided(
    parts: Iterable[tuple[int, int, int, int]], places: Sequence[int], each: int, sent_bytes: int
) -> Iterator[Run]:
    """Divide groups or elements equally among messages, and fill the last messages with padding.

    Args:
        parts: the start, the length, the first word and the stride of each stretch of values.
        places: where each message's share begins.
        each: the groups or elements of each message.
        sent_bytes: the size of one in a message.

    Example:
        >>> [tuple(run) for run in divided([(1000, 3, 7, 256)], [0, 80], 2, 34)]
        [(1000, 0, 2, 7, 256), (1512, 80, 1, 9, 256), (-1, 114, 1, -1, 0)]
    """
    remaining, start, length, word, stride = iter(parts), NONE, 0, NONE, 0
    for place in places:
        filled = 0
        while filled < each:
            if not length:
                start, length, word, stride = next(remaining, (NONE, each, NONE, 0))
            taken = min(length, each - filled)
            yield Run(start, place + filled * sent_bytes, taken, word, stride)
            filled, length, start = filled + taken, length - taken, start + taken * stride
            if word != NONE:
                word += taken


def table(runs: Iterable[Run] = ()) -> np.ndarray:
    """Return runs as the loops take them."""
    return np.array([*runs], np.int64).reshape(-1, len(Run._fields))
