"""Helpers for a flat vector that consists of segments, one per tensor."""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import on_device


def slice_segments(segments: Sequence[int], start: int, stop: int) -> tuple[int, ...]:
    """Return the non-empty segment lengths of ``vector[start:stop]``.

    Example:
        >>> slice_segments((3, 0, 5), 2, 6)
        (1, 3)
    """
    ends = accumulate(segments)
    cut = (min(end, stop) - max(end - length, start) for length, end in zip(segments, ends, strict=True))
    return tuple(length for length in cut if length > 0)


def joined(parts: Sequence[Tensor], dim: int = 0) -> Tensor:
    """Concatenate tensors, without copying a single one."""
    return torch.cat([*parts], dim) if len(parts) > 1 else parts[0]


def row_counts(segments: Sequence[int], width: int) -> list[int]:
    """Return the number of rows that :func:`to_rows` makes of each segment."""
    return [-(-length // width) for length in segments]


def row_lengths(parts: tuple[tuple[int, ...], ...], width: int, rows: int, device: torch.device) -> Tensor:
    """Return the number of elements in each row of :func:`to_rows`, without padding, in float32.

    Args:
        parts: the segment lengths of one or more vectors.
        width: the length of a row.
        rows: the number of rows to which each vector is padded, with the value 1.
        device: the device of the result.
    """
    lengths, counts = _row_runs(parts, width, rows)
    numbers = on_device(lengths, device, torch.float32)
    return numbers.repeat_interleave(on_device(counts, device), output_size=sum(counts))


def sqrt_row_lengths(parts: tuple[tuple[int, ...], ...], width: int, rows: int, device: torch.device) -> Tensor:
    """Return the roots of :func:`row_lengths`."""
    return row_lengths(parts, width, rows, device).sqrt_()


@lru_cache(maxsize=4096)
def _row_runs(parts: tuple[tuple[int, ...], ...], width: int, rows: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the lengths of the rows of :func:`row_lengths`, and how often each is repeated."""
    runs = []
    for segments in parts:
        for full, rest in (divmod(length, width) for length in segments):
            runs += [(width, full), (rest, 1)] if rest else [(width, full)]
        runs.append((1, max(0, rows - sum(row_counts(segments, width)))))
    lengths, counts = zip(*runs, strict=True)
    return lengths, counts


def to_rows(x: Tensor, segments: Sequence[int], width: int, fill: float = 0) -> Tensor:
    """Split every segment into rows of ``width`` elements, padding its last row with ``fill``.

    The segments lie along the last dimension; any others are batch dimensions.
    """
    pad_lengths = [-length % width for length in segments]
    padding = x.new_full((*x.shape[:-1], sum(pad_lengths)), fill).split(pad_lengths, -1)
    pairs = zip(x.split(list(segments), -1), padding, strict=True)
    return torch.cat([part for pair in pairs for part in pair], -1).view(*x.shape[:-1], -1, width)


def from_rows(rows: Tensor, segments: Sequence[int]) -> Tensor:
    """Invert :func:`to_rows`."""
    lengths = [part for d in segments for part in (d, -d % rows.shape[-1])]
    return torch.cat(rows.flatten(-2).split(lengths, -1)[::2], -1)
