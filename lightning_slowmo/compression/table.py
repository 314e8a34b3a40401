"""Batched uniform quantization of all chunks of a vector."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, pairwise

import torch
from torch import Tensor

from lightning_slowmo.communication.kept_layouts import kept
from lightning_slowmo.compression.packing import pack, unpack
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.rearrangement import Rearrangement
from lightning_slowmo.compression.segments import joined, row_counts, sqrt_row_lengths

TILE = 2**17
"""The number of elements that a CPU processes at a time: they stay in its cache, and cause no page faults."""

GPU_TILE = 2**23
"""The number of elements that a GPU processes at a time, which bounds the temporaries of a large tensor."""

Tile = tuple[slice, slice, Rearrangement]
"""Some rows of a table, their elements in the vector, and the padding that makes rows of these."""


def tile_numel(x: Tensor) -> int:
    """Return the number of elements that the device of a tensor processes at a time."""
    return TILE if x.is_cpu else GPU_TILE


class Table:
    """Lays out the chunks of a vector as one [chunks, rows, bucket] tensor, so that each kernel covers all chunks.

    Every segment starts a new row, and each row has its own step size. A message has no padding between segments.

    Args:
        compressor: the quantizer.
        parts: segment lengths of each chunk.
        rows: number of rows per chunk, at least as many as the longest chunk needs.
        longest: number of codes per message; by default the length of the longest chunk.
        gpu_tile: the number of elements that a GPU processes at a time.

    Attributes:
        bounds: positions in the flattened table at which a segment and its padding start, alternately, and its end.
    """

    def __init__(
        self, compressor: Uniform, parts: Sequence[Sequence[int]], rows: int, longest: int = 0, gpu_tile: int = GPU_TILE
    ) -> None:
        self.compressor, self.parts = compressor, tuple(map(tuple, parts))
        self._gpu_tile = gpu_tile
        self.shape = len(parts), rows, compressor.bucket
        self.longest = -(-max(longest, *map(sum, parts)) // 8) * 8
        runs: list[tuple[int, int]] = []  # the length of each segment, and of the padding that follows it
        for segments in parts:
            runs += [(length, -length % compressor.bucket) for length in segments]
            runs.append((0, (rows - sum(row_counts(segments, compressor.bucket))) * compressor.bucket))
        self.bounds = [*accumulate(chain(*runs), initial=0)]
        in_messages = chain(*(accumulate(own, initial=index * self.longest) for index, own in enumerate(parts)))
        moves = zip(self.bounds[:-1:2], in_messages, (length for length, _ in runs), strict=True)
        self._to_messages = Rearrangement(moves, self.bounds[-1], len(parts) * self.longest)
        self._tilings: dict[int, list[Tile]] = {}

    def encode(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return one message per chunk. With ``keep_residual``, also subtract their decoded values from ``x``."""
        chunks = self.shape[0]
        w, codes = self.quantize(x, keep_residual)
        codes = self._to_messages.apply(codes.view(-1)).view(chunks, self.longest)
        return torch.cat([w.view(chunks, -1).view(torch.uint8), pack(codes, self.compressor.bits)], 1)

    def quantize(self, x: Tensor, keep_residual: bool) -> tuple[Tensor, Tensor]:
        """Return the step size and the codes of each row; ``keep_residual`` is as for :meth:`encode`."""
        chunks, height, width = self.shape
        sqrt_lengths = kept(sqrt_row_lengths, self.parts, width, height, device=x.device, length=chunks * height)
        step_sizes, codes = [], x.new_empty(chunks * height, width, dtype=torch.uint8)
        for rows, elements, padding in self._tiles(x):
            tile = padding.apply(x[elements], copy=True).view(-1, width)
            w, _ = self.compressor.codes(tile, sqrt_lengths[rows], out=codes[rows])
            step_sizes.append(w)
            if keep_residual:
                x[elements].sub_(padding.undo(self.compressor.values(w, codes[rows], out=tile).view(-1)))
        return joined(step_sizes or [x.new_empty(0)]), codes

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode one message per chunk into the vector ``out``, and return it."""
        w, codes = (part.flatten(0, 1) for part in self._unpack(messages, out.dtype))
        return self.dequantize(w, codes, out)

    def dequantize(self, w: Tensor, codes: Tensor, out: Tensor) -> Tensor:
        """Write the values of a result of :meth:`quantize`, or of a stack of them, into ``out``, and return it."""
        for rows, elements, padding in self._tiles(out):
            values = self.compressor.values(w[..., rows], codes[..., rows, :])
            padding.undo(values.flatten(-2), out[..., elements])
        return out

    def decode_stack(self, messages: Tensor, dtype: torch.dtype) -> Tensor:
        """Decode several messages for a table of one chunk, as [messages, elements]."""
        w, codes = self._unpack(messages, dtype)
        return self.dequantize(w, codes, w.new_empty(len(messages), sum(self.parts[0])))

    def decode_segments(self, messages: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
        """Decode several messages for a table of one chunk, as one [messages, elements] tensor per segment."""
        w, codes = self._unpack(messages, dtype)
        lengths = self.parts[0] or [0]
        if not codes.is_cpu:
            return iter(self.dequantize(w, codes, w.new_empty(len(w), sum(lengths))).split(lengths, 1))
        counts = row_counts(lengths, self.shape[2])
        counts.append(self.shape[1] - sum(counts))
        # Lazily, so that the caller finds each segment in the cache.
        tables = map(self.compressor.values, w.split(counts, 1), codes.split(counts, 1), strict=True)
        return (table.flatten(1)[:, :length] for length, table in zip(lengths, tables, strict=False))

    def message_layout(self, dtype: torch.dtype) -> list[int]:
        """Return the bytes of a message's step sizes, and of its codes."""
        return [self.shape[1] * dtype.itemsize, self.longest * self.compressor.bits // 8]

    def _unpack(self, messages: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [messages, rows], and the codes as [messages, rows, bucket]."""
        chunks, rows, width = self.shape
        w, packed = messages.split(self.message_layout(dtype), 1)
        codes = unpack(packed, self.longest, self.compressor.bits).view(len(messages) // chunks, chunks * self.longest)
        codes = self._to_messages.undo(codes).view(len(messages), rows, width)
        return w.clone(memory_format=torch.contiguous_format).view(dtype), codes

    def _tiles(self, x: Tensor) -> list[Tile]:
        """Return the tiles for a vector, or for a stack of vectors."""
        rows = max(1, (TILE if x.is_cpu else self._gpu_tile) // self.shape[2] // x.shape[:-1].numel())
        if rows not in self._tilings:
            self._tilings[rows] = [*self._cut_into_tiles(rows * self.shape[2])]
        return self._tilings[rows]

    def _cut_into_tiles(self, size: int) -> Iterator[Tile]:
        width, total, consumed = self.shape[2], self.bounds[-1], 0
        for start in range(0, total, size):
            end = min(start + size, total)
            # The bounds of all segments that the tile touches: an even index is the start of a segment.
            first, last = bisect_right(self.bounds, start) - 1, bisect_left(self.bounds, end)
            touched = self.bounds[first - first % 2 : last + last % 2 + 1]
            bounds = [min(max(bound, start), end) for bound in touched]
            lengths = [b - a for a, b in pairwise(bounds)][::2]
            padding = Rearrangement.padding(lengths, [b - a for a, b in pairwise(bounds[::2])])
            yield slice(start // width, end // width), slice(consumed, consumed + sum(lengths)), padding
            consumed += sum(lengths)


@lru_cache(maxsize=1024)
def tables(compressor: Uniform, parts: tuple[tuple[int, ...], ...], owner: int) -> tuple[Table, Table]:
    """Return the table of all chunks, and that of one owner's chunk, whose messages have the same size."""
    rows = max(sum(row_counts(segments, compressor.bucket)) for segments in parts)
    whole = Table(compressor, parts, rows)
    return whole, Table(compressor, [parts[owner]], rows, whole.longest)
