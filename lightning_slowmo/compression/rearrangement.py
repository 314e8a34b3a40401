"""Moves and pads the segments of a vector, on a GPU with a number of operators that does not grow with them."""

from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import gcd

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import on_device

FEW_RUNS = 8
"""Up to this many runs, concatenating their slices takes fewer operators than building an index."""

INDICES_PER_RUN = 4096
"""The limit of an index, which lengths without a common divisor would make as long as the vector."""


class Rearrangement:
    """Two layouts of the same segments along a tensor's last dimension. Whatever lies between the segments is zero.

    Results are views of the argument where nothing has to move.

    Args:
        moves: each segment's start in the source, its start in the target, and its length.
        source_length: the length of the source.
        target_length: the length of the target.

    Example:
        >>> Rearrangement([(0, 2, 2), (2, 0, 1)], 3, 4).apply(torch.tensor([1, 2, 3])).tolist()
        [3, 0, 1, 2]
    """

    def __init__(self, moves: Iterable[tuple[int, int, int]], source_length: int, target_length: int) -> None:
        moves = [move for move in moves if move[2]]
        self._forward = _Gather([(target, source, length) for source, target, length in moves], target_length)
        self._backward = _Gather(moves, source_length)

    @classmethod
    def padding(cls, lengths: Sequence[int], padded_lengths: Sequence[int]) -> Rearrangement:
        """Return the rearrangement that appends zeros to each segment of a vector."""
        sources, targets = accumulate(lengths, initial=0), accumulate(padded_lengths, initial=0)
        return cls(zip(sources, targets, lengths, strict=False), sum(lengths), sum(padded_lengths))

    def apply(self, source: Tensor, copy: bool = False) -> Tensor:
        """Return the target layout; with ``copy``, never as a view."""
        return self._forward(source, copy)

    def undo(self, target: Tensor) -> Tensor:
        """Return the source layout."""
        return self._backward(target, False)


class _Gather:
    """One direction of a rearrangement. It stores only its runs, and expands them to an index on the device.

    Args:
        segments: each segment's start in the output, its start in the input, and its length.
        size: the length of the output.
    """

    def __init__(self, segments: Iterable[tuple[int, int, int]], size: int) -> None:
        shifts: list[int] = []  # from output to input positions; that of zeros leads to negative positions
        lengths: list[int] = []
        end = self._extent = 0
        for start, origin, length in [*sorted(segments), (size, 0, 0)]:
            for shift, run in ((-size, start - end), (origin - start, length)):
                if shifts and shifts[-1] == shift:
                    lengths[-1] += run
                elif run:
                    shifts.append(shift)
                    lengths.append(run)
            end, self._extent = start + length, max(self._extent, origin + length)
        self._longest_gap = max((n for n, shift in zip(lengths, shifts, strict=True) if shift == -size), default=0)
        self._unit = gcd(*shifts, *lengths) or 1
        self._shifts, self._counts = (tuple(n // self._unit for n in numbers) for numbers in (shifts, lengths))
        self._units = size // self._unit
        self._by_index = len(lengths) > FEW_RUNS and self._units <= INDICES_PER_RUN * len(lengths)

    def __call__(self, x: Tensor, copy: bool) -> Tensor:
        if self._shifts == (0,) and x.shape[-1] == self._extent:
            return x.clone() if copy else x
        if self._by_index and x.is_cuda:  # a CPU copies slices faster
            return self._select(x)
        parts = self._slices(x) or [x[..., :0]]
        return torch.cat(parts, -1) if copy or len(parts) > 1 else parts[0]

    def _select(self, x: Tensor) -> Tensor:
        shifts, counts = on_device(self._shifts, x.device), on_device(self._counts, x.device)
        index = shifts.repeat_interleave(counts, output_size=self._units)
        index += torch.arange(self._units, device=x.device)
        units = x[..., : self._extent].unflatten(-1, (-1, self._unit))
        if not self._longest_gap:
            return units.index_select(-2, index).flatten(-2)
        return units.index_select(-2, index.clamp(min=0)).masked_fill_(index[:, None] < 0, 0).flatten(-2)

    def _slices(self, x: Tensor) -> list[Tensor]:
        zeros = x.new_zeros(*x.shape[:-1], self._longest_gap) if self._longest_gap else x
        parts = []
        for start, shift, count in zip(accumulate(self._counts, initial=0), self._shifts, self._counts, strict=False):
            origin, length = (start + shift) * self._unit, count * self._unit
            parts.append(x.narrow(-1, origin, length) if origin >= 0 else zeros.narrow(-1, 0, length))
        return parts
