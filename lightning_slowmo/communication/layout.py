"""Ranges of rows of parameters, of which fragments and buckets consist."""

from collections.abc import Sequence
from itertools import pairwise
from math import prod

from torch import Tensor

Slices = dict[Tensor, slice]
"""Parameters, each with a range of the rows of its local shard."""

WHOLE = slice(None)
"""The range of a parameter that is not cut."""

STAND_INS: dict[int, dict[int, Tensor]] = {}
"""More precise values on which the algorithms currently work in place of some weights, by ``id()`` and address.

Simulated workers share their parameters, and each has its own memory for them.
"""


def local_shard(tensor: Tensor) -> Tensor:
    """Return the part of a ``DTensor`` that this process holds; any other tensor is returned as it is."""
    x = getattr(tensor, "_local_tensor", tensor)
    return STAND_INS[id(tensor)].get(x.data_ptr(), x) if STAND_INS and id(tensor) in STAND_INS else x


def matrix_shape(p: Tensor) -> tuple[int, int]:
    """Return the number of rows of a parameter's local shard, and of elements per row. A scalar has one row."""
    rows, *others = local_shard(p).shape or [1]
    return rows, prod(others)


def local_numel(p: Tensor, rows: slice = WHOLE) -> int:
    """Return the number of elements of a parameter's local shard, or of some of its rows."""
    if rows == WHOLE:
        return local_shard(p).numel()
    return (rows.stop - rows.start) * matrix_shape(p)[1]


def consecutive(lengths: Sequence[int], most: int) -> list[range]:
    """Group segments, by their indices, into runs of at most ``most`` elements. A longer segment stays alone.

    Example:
        >>> consecutive((2, 1, 5, 3), 4)
        [range(0, 2), range(2, 3), range(3, 4)]
    """
    firsts: list[int] = []
    size = 0
    for index, length in enumerate(lengths):
        if not firsts or size + length > most:
            firsts.append(index)
            size = 0
        size += length
    return [range(*bounds) for bounds in pairwise([*firsts, len(lengths)])]
