"""Moves and pads the segments of a vector, on a GPU with a number of operators that does not grow with them."""

from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import gcd

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import on_device
from lightning_slowmo.communication.kept_layouts import kept

FEW_RUNS = 8
"""Up to this many runs, their slices are concatenated, which needs no index."""

INDICES_PER_RUN = 4096
"""The limit of an index, which lengths without a common divisor would make as long as the vector."""


class Rearrangement:
    """Two layouts of the same segments along a tensor's last dimension. Whatever lies between the segments is zero.

    Results are views of the argument where nothing has to move.

    Args:
        moves: each segment's start in the source, its start in the target, and its length.
        source_length: the length of the source.
        target_length: the length of the target.
        zeros_in_source: False if :meth:`undo` may leave any values between the segments, which saves a GPU a launch.

    Example:
        >>> Rearrangement([(0, 2, 2), (2, 0, 1)], 3, 4).apply(torch.tensor([1, 2, 3])).tolist()
        [3, 0, 1, 2]
    """

    def __init__(
        self,
        moves: Iterable[tuple[int, int, int]],
        source_length: int,
        target_length: int,
        zeros_in_source: bool = True,
    ) -> None:
        moves = [move for move in moves if move[2]]
        self._forward = _Gather([(target, source, length) for source, target, length in moves], target_length)
        self._backward = _Gather(moves, source_length, zeros_in_source)

    @classmethod
    def padding(cls, lengths: Sequence[int], padded_lengths: Sequence[int]) -> Rearrangement:
        """Return the rearrangement that appends zeros to each segment of a vector."""
        sources, targets = accumulate(lengths, initial=0), accumulate(padded_lengths, initial=0)
        return cls(zip(sources, targets, lengths, strict=False), sum(lengths), sum(padded_lengths))

    def apply(self, source: Tensor, copy: bool = False) -> Tensor:
        """Return the target layout; with ``copy``, never as a view."""
        return self._forward(source, copy, None)

    def undo(self, target: Tensor, out: Tensor | None = None) -> Tensor:
        """Return the source layout, in ``out`` if that is given."""
        return self._backward(target, False, out)


class _Gather:
    """One direction of a rearrangement. It stores only its runs, which a GPU expands to an index.

    Args:
        segments: each segment's start in the output, its start in the input, and its length.
        size: the length of the output.
        needs_zeros: whether the output must be zero between the segments.
    """

    def __init__(self, segments: Iterable[tuple[int, int, int]], size: int, needs_zeros: bool = True) -> None:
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
        gaps = [length for length, shift in zip(lengths, shifts, strict=True) if shift == -size]
        self._unit = gcd(*shifts, *lengths) or 1
        self._longest_gap = max(gaps, default=0)
        self._gap_units = sum(gaps) // self._unit if needs_zeros else 0
        self._shifts, self._counts = (tuple(n // self._unit for n in numbers) for numbers in (shifts, lengths))
        self._units = size // self._unit
        self._by_index = len(lengths) > FEW_RUNS and self._units <= INDICES_PER_RUN * len(lengths)

    def __call__(self, x: Tensor, copy: bool, out: Tensor | None) -> Tensor:
        if self._by_index and x.is_cuda:  # a CPU copies slices faster
            return self._select(x, out)
        is_identity = self._shifts == (0,) and x.shape[-1] == self._extent
        parts = [x] if is_identity else self._slices(x) or [x[..., :0]]
        if len(parts) > 1:
            return torch.cat(parts, -1, out=out)
        if out is not None:
            return out.copy_(parts[0])
        return parts[0].clone(memory_format=torch.contiguous_format) if copy else parts[0]

    def _select(self, x: Tensor, out: Tensor | None) -> Tensor:
        source = x[..., : self._extent].unflatten(-1, (-1, self._unit))
        target = None if out is None else out.unflatten(-1, (-1, self._unit))
        index = kept(self._index, device=x.device, length=self._units)
        units = torch.index_select(source, -2, index, out=target)
        if self._gap_units:
            units.index_fill_(-2, kept(self._gaps, device=x.device, length=self._gap_units), 0)
        return units.flatten(-2)

    def _index(self, device: torch.device) -> Tensor:
        """Return the input's unit for each unit of the output; the first one for zeros."""
        return _shifted_positions(self._shifts, self._counts, device).clamp_(min=0).int()

    def _gaps(self, device: torch.device) -> Tensor:
        """Return the units of the output that are zero."""
        shifts, counts, copied = [], [], 0
        for shift, count in zip(self._shifts, self._counts, strict=True):
            if shift == -self._units:
                shifts.append(copied)
                counts.append(count)
            else:
                copied += count
        return _shifted_positions(tuple(shifts), tuple(counts), device)

    def _slices(self, x: Tensor) -> list[Tensor]:
        zeros = x.new_zeros(*x.shape[:-1], self._longest_gap) if self._longest_gap else x
        parts = []
        for start, shift, count in zip(accumulate(self._counts, initial=0), self._shifts, self._counts, strict=False):
            origin, length = (start + shift) * self._unit, count * self._unit
            parts.append(x.narrow(-1, origin, length) if origin >= 0 else zeros.narrow(-1, 0, length))
        return parts


def _shifted_positions(shifts: tuple[int, ...], counts: tuple[int, ...], device: torch.device) -> Tensor:
    """Return 0, 1, 2 and so on, in runs of some lengths to each of which its shift is added."""
    positions = on_device(shifts, device).repeat_interleave(on_device(counts, device), output_size=sum(counts))
    return positions.add_(torch.arange(len(positions), device=device))
