"""Encodes a vector of blocks as one message for each block's owner. The messages differ in size."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor

from lightning_slowmo.compression.base import Compressor
from lightning_slowmo.compression.packing import GROUP, pack_groups, unpack_groups
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.rearrangement import Rearrangement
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
        return self.decode_stack(messages).split(self.lengths, 1)

    def decode_stack(self, messages: Tensor) -> Tensor:
        """Decode [senders, bytes] into [senders, elements]."""
        out = messages.new_empty(len(messages), sum(self.lengths), dtype=self.dtype)
        for message, row in zip(messages, out, strict=True):
            self.decode(message, row)
        return out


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
        rows = row_counts(lengths, compressor.bucket)
        first_rows = [*accumulate(rows, initial=0)]
        self._table = Table(compressor, [lengths], sum(rows))
        self._parts = [size for segments in self.segments.values() for size in self._part_bytes(segments)]
        step_moves, code_moves, steps, codes = [], [], 0, 0
        for own in self.blocks.values():
            for index in own:
                step_moves.append((first_rows[index], steps, rows[index]))
                code_moves.append((first_rows[index] * compressor.bucket, codes, lengths[index]))
                steps, codes = steps + rows[index], codes + lengths[index]
            codes += -codes % GROUP
        self._steps_by_owner = Rearrangement(step_moves, steps, steps)
        self._codes_by_owner = Rearrangement(code_moves, steps * compressor.bucket, codes)

    def _part_bytes(self, segments: Sequence[int]) -> tuple[int, int]:
        """Return the bytes of a message's step sizes, and of its codes."""
        rows, groups = sum(row_counts(segments, self.compressor.bucket)), -(-sum(segments) // GROUP)
        return rows * self.dtype.itemsize, groups * GROUP * self.compressor.bits // 8

    def _bytes(self, segments: Sequence[int]) -> int:
        return sum(self._part_bytes(segments))

    def encode(self, x: Tensor, generator: torch.Generator | None) -> Tensor:
        """See :class:`OwnerMessages`."""
        w, codes = self._table.quantize(x, keep_residual=True)
        headers = self._steps_by_owner.apply(w).view(torch.uint8)
        codes = self._codes_by_owner.apply(codes.view(-1))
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

    def decode_stack(self, messages: Tensor) -> Tensor:
        """See :class:`OwnerMessages`."""
        w, codes = self._unpack(messages)
        return self._table.dequantize(w, codes, w.new_empty(len(messages), sum(self.lengths)))

    def _unpack(self, messages: Tensor) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [senders, rows], and the codes as [senders, rows, bucket]."""
        parts = messages.split(self._parts, 1)
        w = self._steps_by_owner.undo(torch.cat(parts[::2], 1).view(self.dtype))
        codes = unpack_groups(torch.cat(parts[1::2], 1), self.compressor.bits).view(len(messages), -1)
        return w, self._codes_by_owner.undo(codes).view(*w.shape, -1)


_uniform_messages = lru_cache(maxsize=4096)(UniformMessages)


def owner_messages(
    compressor: Compressor, lengths: tuple[int, ...], owners: tuple[int, ...], workers: int, dtype: torch.dtype
) -> OwnerMessages:
    """Return the wire format of a compressor; the arguments are those of :class:`OwnerMessages`."""
    if isinstance(compressor, Uniform):
        return _uniform_messages(compressor, lengths, owners, workers, dtype)
    return OwnerMessages(compressor, lengths, owners, workers, dtype)
