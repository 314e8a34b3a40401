"""Batched uniform quantization of all chunks of a vector."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from lightning_slowmo.communication.packing import (
    pack,
    unpack,
)
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.segments import row_counts, row_lengths


class Table:
    """Lays out the chunks of a vector as one [chunks, rows, bucket] tensor, so that each kernel covers all chunks.

    Every segment starts a new row, and each row has its own step size.

    Args:
        compressor: the quantizer.
        parts: segment lengths of each chunk.
        rows: number of rows per chunk, at least as many as the longest chunk needs.
    """

    def __init__(self, compressor: Uniform, parts: Sequence[Sequence[int]], rows: int) -> None:
        self.compressor, self.shape, self.lengths = compressor, (len(parts), rows, compressor.bucket), list[int]()
        for segments in parts:  # lengths of data and of padding alternate
            empty = (rows - sum(row_counts(segments, compressor.bucket))) * compressor.bucket
            for length in segments:
                self.lengths += length, -length % compressor.bucket
            self.lengths += 0, empty
        counts = [row_lengths(tuple(segments), compressor.bucket) for segments in parts]
        self.sqrt_lengths = torch.stack(
            [torch.nn.functional.pad(own, (0, rows - len(own)), value=1) for own in counts]
        ).sqrt()

    def encode(self, x: Tensor) -> tuple[Tensor, Callable[[], list[Tensor]]]:
        """Return one message per chunk, and a function that returns their decoded values as :meth:`pieces`."""
        zeros = x.new_zeros(max(self.lengths[1::2]))
        pairs = zip(x.split(self.lengths[::2]), self.lengths[1::2], strict=True)
        rows = torch.cat([piece for own, gap in pairs for piece in (own, zeros[:gap]) if len(piece)]).view(self.shape)
        self.sqrt_lengths = self.sqrt_lengths.to(x.device)
        w, codes = self.compressor.codes(rows, self.sqrt_lengths)
        messages = torch.cat([w.view(torch.uint8), pack(codes.flatten(1), self.compressor.bits)], 1)
        return messages, lambda: self.pieces(self.compressor.values(w, codes, out=rows).view(-1))

    def decode(self, messages: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the padded [rows, bucket] table of each message."""
        _, rows, width = self.shape
        w, packed = messages.split([rows * dtype.itemsize, rows * width * self.compressor.bits // 8], 1)
        codes = unpack(packed, rows * width, self.compressor.bits).view(-1, rows, width)
        return self.compressor.values(w.clone(memory_format=torch.contiguous_format).view(dtype), codes)

    def pieces(self, tables: Tensor) -> list[Tensor]:
        """Return views without padding of tables that are flattened into the last dimension."""
        return [piece for piece in tables.split(self.lengths, dim=-1)[::2] if piece.numel()] or [tables[..., :0]]

    def cut(self, x: Tensor) -> list[Tensor]:
        """Split an unpadded vector into views that match :meth:`pieces`."""
        return [piece for piece in x.split(self.lengths[::2]) if len(piece)] or [x]
