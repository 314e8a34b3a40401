"""Ranges of rows of parameters, of which fragments and buckets consist."""

from __future__ import annotations

from math import prod

from torch import Tensor

Slices = dict[Tensor, slice]
"""Parameters, each with a range of the rows of its local shard."""

WHOLE = slice(None)
"""The range of a parameter that is not cut."""


def local_shard(tensor: Tensor) -> Tensor:
    """Return the part of a ``DTensor`` that this process holds; any other tensor is returned as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def matrix_shape(p: Tensor) -> tuple[int, int]:
    """Return the number of rows of a parameter's local shard, and of elements per row. A scalar has one row."""
    rows, *others = local_shard(p).shape or [1]
    return rows, prod(others)


def local_numel(p: Tensor, rows: slice = WHOLE) -> int:
    """Return the number of elements of a parameter's local shard, or of some of its rows."""
    if rows == WHOLE:
        return local_shard(p).numel()
    return (rows.stop - rows.start) * matrix_shape(p)[1]
