"""Encodes a vector of blocks as one message for each block's owner. The messages differ in size."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

import torch
from torch import Tensor

from lightning_slowmo.compression.base import Compressor
from lightning_slowmo.compression.packing import GROUP, pack_groups, unpack_groups
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.segments import row_counts
from lightning_slowmo.compression.table import Table


class OwnerMessages:
    """The wire format of any compressor: each message is the payload of its blocks.

    Args:
        compressor: compressor of all messages.
        lengths: the number of elements of each block.
        owners: each block's owner.
        workers: the number of workers.
        dtype: dtype of the vector.

    Attributes:
        blocks: the indices of the blocks of each worker that owns any, by rank.
        sizes: the bytes of each worker's message.
    """

    def __init__(
        self, compressor: Compressor, lengths: Sequence[int], owners: Sequence[int], workers: int, dtype: torch.dtype
    ) -> None:
        self.compressor, self.lengths, self.dtype = compressor, list(lengths), dtype
        self.blocks: dict[int, list[int]] = {owner: [] for owner in sorted(set(owners))}
        for index, owner in enumerate(owners):
            self.blocks[owner].append(index)
        self.segments = {owner: [lengths[index] for index in own] for owner, own in self.blocks.items()}
        self.sizes = [self._bytes(self.segments[rank]) if rank in self.blocks else 0 for rank in range(workers)]

    def _bytes(self, segments: Sequence[int]) -> int:
        return self.compressor.payload_bytes(segments, self.dtype)

    def of_owner(self, rank: int) -> OwnerMessages:
        """Return the format of one owner's message, for a vector of only its blocks."""
        lengths = tuple(self.segments[rank])
        return owner_messages(self.compressor, lengths, (0,) * len(lengths), 1, self.dtype)

    def encode(self, x: Tensor, generator: torch.Generator | None) -> Tensor:
        """Return the concatenated messages, and leave the compression error in ``x``."""
        pieces, messages = x.split(self.lengths), []
        for owner, own in self.blocks.items():
            chunk = torch.cat([pieces[index] for index in own])
            messages.append(self.compressor.compress(chunk, self.segments[owner], generator))
        joined = torch.cat(messages)
        x.sub_(self.decode(joined, torch.empty_like(x)))
        return joined

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode the concatenated messages into the vector ``out``, and return it."""
        pieces, payloads = out.split(self.lengths), messages.split(self.sizes)
        for owner, own in self.blocks.items():
            chunk = self.compressor.decompress(payloads[owner], self.segments[owner], self.dtype)
            torch._foreach_copy_([pieces[index] for index in own], chunk.split(self.segments[owner]))
        return out

    def decode_blocks(self, messages: Tensor) -> Iterable[Tensor]:
        """Decode [senders, bytes] into one [senders, elements] tensor per block."""
        out = messages.new_empty(len(messages), sum(self.lengths), dtype=self.dtype)
        for message, row in zip(messages, out, strict=True):
            self.decode(message, row)
        return out.split(self.lengths, 1)


class UniformMessages(OwnerMessages):
    """The wire format of :class:`Uniform`, whose kernels cover all owners and all senders at once.

    The vector is quantized in its own order; only step sizes and codes are sorted by owner. A message is its step
    sizes, followed by its codes, whose number is rounded up to a multiple of :data:`GROUP`.
    """

    compressor: Uniform

    def __init__(
        self, compressor: Uniform, lengths: Sequence[int], owners: Sequence[int], workers: int, dtype: torch.dtype
    ) -> None:
        super().__init__(compressor, lengths, owners, workers, dtype)
        self._rows = row_counts(lengths, compressor.bucket)
        self._table = Table(compressor, [lengths], sum(self._rows))
        self._by_owner = [index for own in self.blocks.values() for index in own]
        self._by_position = sorted(range(len(lengths)), key=self._by_owner.__getitem__)
        self._parts = [size for segments in self.segments.values() for size in self._part_bytes(segments)]
        # The length of each block, and of the gap that follows it: in the table, and in the messages.
        self._table_runs = [run for length in lengths for run in (length, -length % compressor.bucket)]
        self._message_runs: list[int] = []
        for segments in self.segments.values():
            self._message_runs += [run for length in segments for run in (length, 0)]
            self._message_runs[-1] = -sum(segments) % GROUP

    def _part_bytes(self, segments: Sequence[int]) -> tuple[int, int]:
        """Return the bytes of a message's step sizes, and of its codes."""
        rows, groups = sum(row_counts(segments, self.compressor.bucket)), -(-sum(segments) // GROUP)
        return rows * self.dtype.itemsize, groups * GROUP * self.compressor.bits // 8

    def _bytes(self, segments: Sequence[int]) -> int:
        return sum(self._part_bytes(segments))

    def encode(self, x: Tensor, generator: torch.Generator | None) -> Tensor:
        """See :class:`OwnerMessages`."""
        w, codes = self._table.quantize(x, keep_residual=True)
        steps = w.split(self._rows)
        headers = torch.cat([steps[index] for index in self._by_owner]).view(torch.uint8)
        codes = _reorder(codes.view(1, -1), self._table_runs, self._by_owner, self._message_runs)
        packed = pack_groups(codes, self.compressor.bits)
        pairs = zip(headers.split(self._parts[::2]), packed.split(self._parts[1::2]), strict=True)
        return torch.cat([part for pair in pairs for part in pair])

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """See :class:`OwnerMessages`."""
        w, codes = self._unpack(messages[None])
        return self._table.dequantize(w[0], codes[0], out)

    def decode_blocks(self, messages: Tensor) -> Iterable[Tensor]:
        """See :class:`OwnerMessages`."""
        return self._table.dequantize_segments(*self._unpack(messages))

    def _unpack(self, messages: Tensor) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [senders, rows], and the codes as [senders, rows, bucket]."""
        parts = messages.split(self._parts, 1)
        steps = torch.cat(parts[::2], 1).view(self.dtype).split([self._rows[index] for index in self._by_owner], 1)
        w = torch.cat([steps[index] for index in self._by_position], 1)
        codes = unpack_groups(torch.cat(parts[1::2], 1), self.compressor.bits).view(len(messages), -1)
        return w, _reorder(codes, self._message_runs, self._by_position, self._table_runs).view(*w.shape, -1)


def _reorder(codes: Tensor, old: list[int], order: Sequence[int], new: list[int]) -> Tensor:
    """Sort the blocks in each row. ``old`` and ``new`` are the alternating lengths of blocks and gaps."""
    blocks, parts = codes.split(old, 1)[::2], []
    zeros = codes.new_zeros(len(codes), max(new[1::2]))
    for index, gap in zip(order, new[1::2], strict=True):
        parts.append(blocks[index])
        if gap:
            parts.append(zeros[:, :gap])
    return torch.cat(parts, 1)


_uniform_messages = lru_cache(maxsize=4096)(UniformMessages)


def owner_messages(
    compressor: Compressor, lengths: tuple[int, ...], owners: tuple[int, ...], workers: int, dtype: torch.dtype
) -> OwnerMessages:
    """Return the wire format of a compressor; the arguments are those of :class:`OwnerMessages`."""
    if isinstance(compressor, Uniform):
        return _uniform_messages(compressor, lengths, owners, workers, dtype)
    return OwnerMessages(compressor, lengths, owners, workers, dtype)
