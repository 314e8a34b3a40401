"""The wire format of embedding tables in the all-reduce of 0.6 and 0.7, whose messages have equal sizes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Uniform
from lightning_slowmo.compression.packing import pack, packed_bytes, unpack
from lightning_slowmo.runtime.all_reduce.chunks import Chunks

HEADER = torch.bfloat16
"""The dtype of the per-row numbers."""


def embedding_bytes(workers: int, compressor: Uniform, rows: int, width: int) -> int:
    """Return the bytes that a worker sends for a table, in both phases together."""
    height = -(-rows // workers)
    return (workers - 1) * (3 * height * HEADER.itemsize + 2 * packed_bytes(height * width, compressor.bits))


class EmbeddingChunks(Chunks):
    """The chunks of one embedding table.

    Each row has its own scale: a scale shared with rows of zeros would clip the few rows that were updated. A message
    consists of the scales, in the reduce-scatter also ``rms``, and the packed codes.

    Args:
        workers: the process group.
        compressor: the quantizer; its ``bucket`` is not used.
        table: this worker's pseudo-gradient, as [rows, columns].
        rms: one number per row, which is sent to the row's owner.
        rule: reduces all workers' rows, given these, their ``rms``, and the workers' weights.
    """

    compressor: Uniform

    def __init__(
        self, workers: Workers, compressor: Uniform, table: Tensor, rms: Tensor, rule: Callable[..., Tensor]
    ) -> None:
        self.width, self.rms, self.rule = table.shape[1], rms, rule
        super().__init__(workers, compressor, [table.numel()], table.dtype, torch.Generator(), [self.width])
        self.counts = [sum(segments) // self.width for segments in self.segments]
        self.height = max(self.counts)

    def encode_all(self, x: Tensor, keep_residual: bool) -> Tensor:
        """See :class:`Chunks`."""
        rows, rms = (pad_sequence([*t.split(self.counts)], True) for t in (x.view(-1, self.width), self.rms))
        messages, decoded = self._encode(rows, rms)
        if keep_residual:
            torch._foreach_sub_(self.of(x), self._unpadded(decoded()))
        return messages

    def encode_own(self, x: Tensor, keep_residual: bool) -> Tensor:
        """See :class:`Chunks`."""
        rows = torch.cat([x, x.new_zeros(self.height * self.width - len(x))]).view(1, -1, self.width)
        messages, decoded = self._encode(rows)
        if keep_residual:
            x.sub_(decoded().view(-1)[: len(x)])
        return messages[0]

    def reduce(self, messages: Tensor, reduce_fn: Any = None, scratch: Tensor | None = None) -> Tensor:
        """Decode every worker's message for this worker's rows, and apply ``rule``."""
        (deltas, rms), count = self._decode(messages, headers=2), self.counts[self.workers.rank]
        return self.rule(deltas[:, :count], rms[:, :count], self.workers.shares).view(-1)

    def decode_all(self, messages: Tensor, out: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return torch.cat(self._unpadded(self._decode(messages, headers=1)[0]), out=out)

    def _encode(self, rows: Tensor, *headers: Tensor) -> tuple[Tensor, Callable[[], Tensor]]:
        """Quantize [chunks, height, width], which is overwritten; also return a function that dequantizes it."""
        scales, codes = self.compressor._codes(rows, torch.tensor(self.width**0.5, dtype=torch.float32))
        header = torch.cat([scales, *headers], 1).to(HEADER)
        messages = torch.cat([header.view(torch.uint8), pack(codes.flatten(1), self.compressor.bits)], 1)
        return messages, lambda: self.compressor.values(header[:, : self.height].to(self.dtype), codes, out=rows)

    def _decode(self, messages: Tensor, headers: int) -> tuple[Tensor, Tensor]:
        """Return the rows in the messages, and the per-row numbers that follow the scales."""
        size = headers * self.height * HEADER.itemsize
        header = messages[:, :size].clone(memory_format=torch.contiguous_format).view(HEADER).to(self.dtype)
        codes = unpack(messages[:, size:], self.height * self.width, self.compressor.bits)
        rows = self.compressor.values(header[:, : self.height], codes.view(-1, self.height, self.width))
        return rows, header[:, self.height :]

    def _unpadded(self, rows: Tensor) -> list[Tensor]:
        return [chunk[:count].view(-1) for chunk, count in zip(rows, self.counts, strict=True)]
