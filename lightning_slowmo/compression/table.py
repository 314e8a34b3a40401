"""Batched uniform quantization of all chunks of a vector."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, pairwise

import torch
from torch import Tensor

from lightning_slowmo.compression.packing import pack, unpack
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.segments import row_counts, sqrt_row_lengths

TILE = 2**17
"""The number of elements that a CPU processes at a time: they stay in its cache, and temporaries cause no page faults.
A GPU processes the whole table at once."""


class Table:
    """Lays out the chunks of a vector as one [chunks, rows, bucket] tensor, so that each kernel covers all chunks.

    Every segment starts a new row, and each row has its own step size. A message has no padding between segments.

    Args:
        compressor: the quantizer.
        parts: segment lengths of each chunk.
        rows: number of rows per chunk, at least as many as the longest chunk needs.
        longest: number of codes per message; by default the length of the longest chunk.

    Attributes:
        bounds: positions in the flattened table at which a segment and its padding start, alternately, and its end.
    """

    def __init__(self, compressor: Uniform, parts: Sequence[Sequence[int]], rows: int, longest: int = 0) -> None:
        self.compressor, self.parts, self.shape = (
            compressor,
            tuple(map(tuple, parts)),
            (len(parts), rows, compressor.bucket),
        )
        self.longest = -(-max(longest, *map(sum, parts)) // 8) * 8
        runs: list[tuple[int, int]] = []  # the length of each segment, and of the padding that follows it
        for segments in parts:
            runs += [(length, -length % compressor.bucket) for length in segments]
            runs.append((0, (rows - sum(row_counts(segments, compressor.bucket))) * compressor.bucket))
        self.bounds, self.longest_padding = [*accumulate(chain(*runs), initial=0)], max(gap for _, gap in runs)
        self._runs = [*chain(*runs)]
        self._message_runs = [
            n for segments in parts for n in (*chain(*((n, 0) for n in segments)), 0, self.longest - sum(segments))
        ]

    def encode(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return one message per chunk. With ``keep_residual``, also subtract their decoded values from ``x``."""
        chunks = self.shape[0]
        w, codes = self.quantize(x, keep_residual)
        codes = _repad(codes.view(1, -1), self._runs, self._message_runs).view(chunks, self.longest)
        return torch.cat([w.view(chunks, -1).view(torch.uint8), pack(codes, self.compressor.bits)], 1)

    def quantize(self, x: Tensor, keep_residual: bool) -> tuple[Tensor, Tensor]:
        """Return the step size and the codes of each row; ``keep_residual`` is as for :meth:`encode`."""
        chunks, height, width = self.shape
        sqrt_lengths = sqrt_row_lengths(self.parts, width, height, x.device)
        w, codes = x.new_empty(chunks * height), x.new_empty(chunks * height, width, dtype=torch.uint8)
        zeros = x.new_zeros(self.longest_padding)
        for rows, pieces, lengths in self._tiles(x):
            pairs = zip(pieces, lengths[1::2], strict=True)
            tile = torch.cat([part for piece, gap in pairs for part in (piece, zeros[:gap]) if len(part)])
            w[rows], codes[rows] = self.compressor.codes(tile.view(-1, width), sqrt_lengths[rows])
            if keep_residual:
                self.compressor.values(w[rows], codes[rows], out=tile.view(-1, width))
                torch._foreach_sub_(pieces, tile.split(lengths)[::2])
        return w, codes

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode one message per chunk into the vector ``out``, and return it."""
        w, codes = (part.flatten(0, 1) for part in self._unpack(messages, out.dtype))
        return self.dequantize(w, codes, out)

    def dequantize(self, w: Tensor, codes: Tensor, out: Tensor) -> Tensor:
        """Write the values of the result of :meth:`quantize` into the vector ``out``, and return it."""
        for rows, pieces, lengths in self._tiles(out):
            torch._foreach_copy_(pieces, self.compressor.values(w[rows], codes[rows]).view(-1).split(lengths)[::2])
        return out

    def decode_segments(self, messages: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
        """Decode several messages for a table of one chunk, as one [messages, elements] tensor per segment."""
        return self.dequantize_segments(*self._unpack(messages, dtype))

    def dequantize_segments(self, w: Tensor, codes: Tensor) -> Iterator[Tensor]:
        """Return the values of stacked results of :meth:`quantize`, as :meth:`decode_segments` does."""
        lengths = self.parts[0] or [0]
        counts = row_counts(lengths, self.shape[2])
        counts.append(self.shape[1] - sum(counts))
        tables: Iterator[Tensor]
        if codes.is_cpu:  # lazily, so that the caller finds each segment in the cache
            tables = map(self.compressor.values, w.split(counts, 1), codes.split(counts, 1))
        else:
            tables = iter(self.compressor.values(w, codes).split(counts, 1))
        return (table.flatten(1)[:, :length] for length, table in zip(lengths, tables, strict=False))

    def message_layout(self, dtype: torch.dtype) -> list[int]:
        """Return the bytes of a message's step sizes, and of its codes."""
        return [self.shape[1] * dtype.itemsize, self.longest * self.compressor.bits // 8]

    def _unpack(self, messages: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [messages, rows], and the codes as [messages, rows, bucket]."""
        chunks, rows, width = self.shape
        w, packed = messages.split(self.message_layout(dtype), 1)
        codes = unpack(packed, self.longest, self.compressor.bits).view(len(messages) // chunks, chunks * self.longest)
        codes = _repad(codes, self._message_runs, self._runs).view(len(messages), rows, width)
        return w.clone(memory_format=torch.contiguous_format).view(dtype), codes

    def _tiles(self, x: Tensor) -> Iterator[tuple[slice, tuple[Tensor, ...], list[int]]]:
        """Yield each tile's rows, its pieces of ``x``, and the alternating lengths of these and of their padding."""
        width, total, consumed = self.shape[2], self.bounds[-1], 0
        size = TILE // width * width if x.is_cpu else max(total, 1)
        for start in range(0, total, size):
            end = min(start + size, total)
            # The bounds of all segments that the tile touches: an even index is the start of a segment.
            first, last = bisect_right(self.bounds, start) - 1, bisect_left(self.bounds, end)
            touched = self.bounds[first - first % 2 : last + last % 2 + 1]
            lengths = [b - a for a, b in pairwise(min(max(bound, start), end) for bound in touched)]
            count = sum(lengths[::2])
            yield slice(start // width, end // width), x[consumed : consumed + count].split(lengths[::2]), lengths
            consumed += count


def _repad(codes: Tensor, old: Sequence[int], new: Sequence[int]) -> Tensor:
    """Change the padding in the last dimension; ``old`` and ``new`` are alternating lengths of segments and padding."""
    padding = codes.new_zeros(len(codes), max(new[1::2]))
    pairs = zip(codes.split(list(old), 1)[::2], new[1::2], strict=True)
    return torch.cat(
        [codes[:, :0], *(part for piece, gap in pairs for part in (piece, padding[:, :gap]) if part.shape[1])], 1
    )


@lru_cache(maxsize=1024)
def tables(compressor: Uniform, parts: tuple[tuple[int, ...], ...], owner: int) -> tuple[Table, Table]:
    """Return the table of all chunks, and that of one owner's chunk, whose messages have the same size."""
    rows = max(sum(row_counts(segments, compressor.bucket)) for segments in parts)
    whole = Table(compressor, parts, rows)
    return whole, Table(compressor, [parts[owner]], rows, whole.longest)
