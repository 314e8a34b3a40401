"""The layout of a streamed model: which rows of which parameters each fragment consists of."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

Slices = dict[Tensor, slice]
"""Parameters, each with a range of its rows."""

WHOLE = slice(None)
"""The range of a parameter that is not cut."""

VECTOR_UNIT = 512
"""Vectors are cut only at multiples of this length, so biases and normalization weights usually stay whole."""


def equal_slices(parameters: Sequence[Tensor], count: int) -> list[Slices]:
    """Cut the parameters between rows into ``count`` consecutive fragments of about equal size.

    Example:
        >>> import torch
        >>> [[*fragment.values()] for fragment in equal_slices([torch.ones(9, 2), torch.ones(2)], 2)]
        [[slice(0, 5, None)], [slice(5, 9, None), slice(None, None, None)]]
    """
    fragments: list[Slices] = [{} for _ in range(count)]
    total, start = sum(p.numel() for p in parameters), 0
    for p in (p for p in parameters if p.numel()):
        rows = len(p) if p.dim() else 1
        step = 1 if p.dim() > 1 else min(rows, VECTOR_UNIT)
        unit, first = step * p.numel() // rows, 0
        for index, fragment in enumerate(fragments):
            cut = step * round((total * (index + 1) / count - start) / unit)
            if (end := rows if index == count - 1 else min(cut, rows)) > first:
                fragment[p], first = WHOLE if end - first == rows else slice(first, end), end
        start += p.numel()
    return fragments


def whole_tensors(parameters: Sequence[Tensor], count: int) -> list[Slices]:
    """Distribute whole parameters over ``count`` fragments, which have similar sizes and mix all model depths."""
    sizes, chosen = [0] * count, {}
    for p in sorted(parameters, key=lambda p: -p.numel()):
        chosen[p] = sizes.index(min(sizes))
        sizes[chosen[p]] += p.numel()
    return [{p: WHOLE for p in parameters if chosen[p] == index} for index in range(count)]
