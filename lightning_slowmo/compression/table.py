"""Batched uniform quantization of all chunks of a vector."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, pairwise

import torch
from torch import Tensor

from lightning_slowmo.communication.packing import pack, unpack
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.segments import row_counts, row_lengths

TILE = 2**17
"""The number of elements that a CPU processes at a time: they stay in its cache, and temporaries cause no page faults.
A GPU processes the whole table at once."""


class Table:
    """Lays out the chunks of a vector as one [chunks, rows, bucket] tensor, so that each kernel covers all chunks.

    Every segment starts a new row, and each row has its own step size.

    Args:
        compressor: the quantizer.
        parts: segment lengths of each chunk.
        rows: number of rows per chunk, at least as many as the longest chunk needs.

    Attributes:
        bounds: positions in the flattened table at which a segment and its padding start, alternately, and its end.
    """

    def __init__(self, compressor: Uniform, parts: Sequence[Sequence[int]], rows: int) -> None:
        self.compressor, self.parts, self.shape = compressor, parts, (len(parts), rows, compressor.bucket)
        runs: list[tuple[int, int]] = []  # the length of each segment, and of the padding that follows it
        for segments in parts:
            runs += [(length, -length % compressor.bucket) for length in segments]
            runs.append((0, (rows - sum(row_counts(segments, compressor.bucket))) * compressor.bucket))
        self.bounds, self.longest_padding = [*accumulate(chain(*runs), initial=0)], max(gap for _, gap in runs)
        counts = [row_lengths(tuple(segments), compressor.bucket) for segments in parts]
        padded = [torch.nn.functional.pad(own, (0, rows - len(own)), value=1) for own in counts]
        self.sqrt_lengths = torch.cat(padded).sqrt()

    def encode(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return one message per chunk. With ``keep_residual``, also subtract their decoded values from ``x``."""
        (chunks, height, width), sqrt_lengths = self.shape, self.sqrt_lengths.to(x.device)
        w, codes = x.new_empty(chunks * height), x.new_empty(chunks * height, width, dtype=torch.uint8)
        zeros = x.new_zeros(self.longest_padding)
        for rows, pieces, lengths in self._tiles(x):
            pairs = zip(pieces, lengths[1::2], strict=True)
            tile = torch.cat([part for piece, gap in pairs for part in (piece, zeros[:gap]) if len(part)])
            w[rows], codes[rows] = self.compressor.codes(tile.view(-1, width), sqrt_lengths[rows])
            if keep_residual:
                self.compressor.values(w[rows], codes[rows], out=tile.view(-1, width))
                torch._foreach_sub_(pieces, tile.split(lengths)[::2])
        return torch.cat([w.view(chunks, -1).view(torch.uint8), pack(codes.view(chunks, -1), self.compressor.bits)], 1)

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode one message per chunk into the vector ``out``, and return it."""
        w, codes = (part.flatten(0, 1) for part in self._unpack(messages, out.dtype))
        for rows, pieces, lengths in self._tiles(out):
            torch._foreach_copy_(pieces, self.compressor.values(w[rows], codes[rows]).view(-1).split(lengths)[::2])
        return out

    def decode_segments(self, messages: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
        """Decode several messages for a table of one chunk, as one [messages, elements] tensor per segment."""
        (w, codes), lengths = self._unpack(messages, dtype), self.parts[0] or [0]
        counts = row_counts(lengths, self.shape[2])
        counts.append(self.shape[1] - sum(counts))
        tables: Iterator[Tensor]
        if messages.is_cpu:  # lazily, so that the caller finds each segment in the cache
            tables = map(self.compressor.values, w.split(counts, 1), codes.split(counts, 1))
        else:
            tables = iter(self.compressor.values(w, codes).split(counts, 1))
        return (table.flatten(1)[:, :length] for length, table in zip(lengths, tables, strict=False))

    def _unpack(self, messages: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [messages, rows], and the codes as [messages, rows, bucket]."""
        _, rows, width = self.shape
        w, packed = messages.split([rows * dtype.itemsize, rows * width * self.compressor.bits // 8], 1)
        codes = unpack(packed, rows * width, self.compressor.bits).view(-1, rows, width)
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
