"""Encodes a vector of blocks as one message for each block's owner. The messages differ in size."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, chain

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.compression.base import Compressor
from lightning_slowmo.compression.packing import GROUP, pack_groups, unpack_groups
from lightning_slowmo.compression.quantizers import Uniform
from lightning_slowmo.compression.rearrangement import Rearrangement
from lightning_slowmo.compression.segments import row_counts
from lightning_slowmo.compression.table import Table

ROW_HEADER = torch.bfloat16
"""The dtype of the numbers that are sent for each row of an embedding table."""

WHOLE_BUCKET = 2**26
"""The elements that a GPU quantizes at a time unless its memory is short: each tile costs 17 launches."""


class OwnerMessages:
    """The wire format of any compressor: each message is the payload of its blocks.

    Attributes:
        starts: the first element of each block, followed by the number of all elements.
        blocks: the indices of the blocks of each worker that owns any, by rank.
        sizes: the bytes of each worker's message.
        nbytes: the bytes of all messages.
        gpu_tile: the elements that a GPU quantizes at a time. It changes no byte.
    """

    gpu_tile = WHOLE_BUCKET

    def __init__(
        self, compressor: Compressor, lengths: Sequence[int], owners: Sequence[int], workers: int, dtype: torch.dtype
    ) -> None:
        self.compressor, self.lengths, self.dtype = compressor, tuple(lengths), dtype
        self.starts = [*accumulate(lengths, initial=0)]
        self.blocks: dict[int, list[int]] = {owner: [] for owner in sorted(set(owners))}
        for index, owner in enumerate(owners):
            self.blocks[owner].append(index)
        self.segments = {owner: [lengths[index] for index in own] for owner, own in self.blocks.items()}
        self.sizes = [self._bytes(self.segments[rank]) if rank in self.blocks else 0 for rank in range(workers)]
        self.nbytes = sum(self.sizes)

    def _bytes(self, segments: Sequence[int]) -> int:
        return self.compressor.payload_bytes(segments, self.dtype)

    def of_owner(self, rank: int) -> OwnerMessages:
        """Return the format of one owner's message, for a vector of only its blocks."""
        lengths = tuple(self.segments[rank])
        return owner_messages(self.compressor, lengths, (0,) * len(lengths), 1, self.dtype, self.gpu_tile)

    def encode(self, x: Tensor, out: Tensor, generator: torch.Generator | None = None) -> None:
        """Write the concatenated messages to ``out``, and leave the compression error in ``x``."""
        blocks, messages = x.split(self.lengths), []
        for owner, own in self.blocks.items():
            chosen = [blocks[index] for index in own]
            messages.append(self.compressor.compress(torch.cat(chosen), self.segments[owner], generator))
            torch._foreach_sub_(chosen, self._decompress(messages[-1], owner).split(self.segments[owner]))
        torch.cat(messages, out=out)

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode the concatenated messages into the vector ``out``, and return it."""
        blocks, payloads = out.split(self.lengths), messages.split(self.sizes)
        for owner, own in self.blocks.items():
            values = self._decompress(payloads[owner], owner).split(self.segments[owner])
            torch._foreach_copy_([blocks[index] for index in own], values)
        return out

    def decode_batches(self, messages: Tensor, batches: Sequence[range]) -> Iterator[Tensor]:
        """Decode [senders, bytes] of a single owner's format into [senders, elements] for each range of blocks."""
        values = messages.new_empty(len(messages), self.starts[-1], dtype=self.dtype)
        for message, row in zip(messages, values, strict=True):
            self.decode(message, row)
        return (values[:, self.starts[blocks.start] : self.starts[blocks.stop]] for blocks in batches)

    def _decompress(self, payload: Tensor, owner: int) -> Tensor:
        return self.compressor.decompress(payload, self.segments[owner], self.dtype)


@dataclass(frozen=True)
class RowUniform(Uniform):
    """The quantizer of an embedding table, whose ``bucket`` is one row. Step sizes are sent as :data:`ROW_HEADER`.

    A step size that a row shared with rows of zeros would clip the few rows that were updated.
    """

    def __post_init__(self) -> None:
        """Accept rows of any length."""

    def codes(self, rows: Tensor, sqrt_lengths: Tensor, out: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """See :class:`Uniform`."""
        w, codes = super().codes(rows, sqrt_lengths, out)
        return w.to(ROW_HEADER).to(w.dtype), codes


class UniformMessages(OwnerMessages):
    """The wire format of :class:`Uniform`, whose kernels cover all owners and all senders at once.

    Each block is cut into *rows* that share a step size. The blocks are quantized in their own order; only step sizes
    and codes are sorted by owner. A message is its step sizes, followed by its codes, whose number is rounded up to a
    multiple of :data:`GROUP`.

    Attributes:
        header: the dtype of the step sizes in a message.
        block_table: for each block its length, the bytes before its step sizes in the concatenated messages, the bytes
            before the group with its first code, and the codes before that one in the group.
    """

    compressor: Uniform

    def __init__(
        self,
        compressor: Uniform,
        lengths: Sequence[int],
        owners: Sequence[int],
        workers: int,
        dtype: torch.dtype,
        gpu_tile: int,
    ) -> None:
        self.gpu_tile = gpu_tile
        self.header = ROW_HEADER if isinstance(compressor, RowUniform) else dtype
        super().__init__(compressor, lengths, owners, workers, dtype)
        rows = row_counts(lengths, self.compressor.bucket)
        self._first_rows = [*accumulate(rows, initial=0)]
        self._parts = [size for segments in self.segments.values() for size in self._part_bytes(segments)]
        self.block_table = np.empty((len(lengths), 4), np.int64)
        part_starts, step_moves, code_moves, steps, codes = [*accumulate(self._parts, initial=0)], [], [], 0, 0
        for own, header_at, packed_at in zip(self.blocks.values(), part_starts[::2], part_starts[1::2], strict=False):
            first_step, first_code = steps, codes
            for index in own:
                step_moves.append((self._first_rows[index], steps, rows[index]))
                code_moves.append((self._first_rows[index] * self.compressor.bucket, codes, lengths[index]))
                groups, skipped = divmod(codes - first_code, GROUP)
                places = header_at + (steps - first_step) * self.header.itemsize, packed_at + self._packed(groups)
                self.block_table[index] = lengths[index], *places, skipped
                steps, codes = steps + rows[index], codes + lengths[index]
            codes += -codes % GROUP
        self._steps_by_owner = Rearrangement(step_moves, steps, steps)
        self._codes_by_owner = Rearrangement(code_moves, steps * self.compressor.bucket, codes, zeros_in_source=False)
        self._table = Table(compressor, [lengths], steps, gpu_tile=gpu_tile)
        self._paddings: dict[range, Rearrangement] = {}

    def _packed(self, groups: int) -> int:
        return groups * GROUP * self.compressor.bits // 8

    def _part_bytes(self, segments: Sequence[int]) -> tuple[int, int]:
        """Return the bytes of a message's step sizes, and of its codes."""
        rows, groups = sum(row_counts(segments, self.compressor.bucket)), -(-sum(segments) // GROUP)
        return rows * self.header.itemsize, self._packed(groups)

    def _bytes(self, segments: Sequence[int]) -> int:
        return sum(self._part_bytes(segments))

    def encode(self, x: Tensor, out: Tensor, generator: torch.Generator | None = None) -> None:
        """See :class:`OwnerMessages`."""
        w, codes = self._table.quantize(x, keep_residual=True)
        headers = self._steps_by_owner.apply(w).to(self.header).view(torch.uint8)
        packed = pack_groups(self._codes_by_owner.apply(codes.view(-1)), self.compressor.bits)
        pairs = zip(headers.split(self._parts[::2]), packed.split(self._parts[1::2]), strict=True)
        torch.cat([*chain(*pairs)], out=out)

    def decode(self, messages: Tensor, out: Tensor) -> Tensor:
        """See :class:`OwnerMessages`."""
        w, codes = self._unpack(messages[None])
        return self._table.dequantize(w[0], codes[0], out)

    def decode_batches(self, messages: Tensor, batches: Sequence[range]) -> Iterator[Tensor]:
        """See :class:`OwnerMessages`. Each batch is decoded when it is needed, so that it is in a CPU's cache."""
        if messages.is_cuda and [*batches] == [range(len(self.lengths))]:  # by tiles, and without keeping the codes
            shape = len(messages), self.starts[-1]
            yield self._table.dequantize(*self._unpack(messages), messages.new_empty(shape, dtype=self.dtype))
            return
        w, codes = self._unpack(messages)
        for blocks in batches:
            rows = slice(self._first_rows[blocks.start], self._first_rows[blocks.stop])
            yield self._padding(blocks).undo(self.compressor.values(w[:, rows], codes[:, rows]).flatten(1))

    def _padding(self, blocks: range) -> Rearrangement:
        """Return the rearrangement that fills the last row of each of some blocks."""
        if blocks not in self._paddings:
            lengths = self.lengths[blocks.start : blocks.stop]
            padded = [length + -length % self.compressor.bucket for length in lengths]
            self._paddings[blocks] = Rearrangement.padding(lengths, padded)
        return self._paddings[blocks]

    def _unpack(self, messages: Tensor) -> tuple[Tensor, Tensor]:
        """Return the step sizes as [senders, rows], and the codes as [senders, rows, row length]."""
        parts = messages.split(self._parts, 1)
        w = self._steps_by_owner.undo(torch.cat(parts[::2], 1).view(self.header)).to(self.dtype)
        codes = unpack_groups(torch.cat(parts[1::2], 1), self.compressor.bits).view(len(messages), -1)
        return w, self._codes_by_owner.undo(codes).view(*w.shape, -1)


_uniform_messages = lru_cache(maxsize=4096)(UniformMessages)


def owner_messages(
    compressor: Compressor,
    lengths: tuple[int, ...],
    owners: tuple[int, ...],
    workers: int,
    dtype: torch.dtype,
    gpu_tile: int = WHOLE_BUCKET,
) -> OwnerMessages:
    """Return the wire format of a compressor; the arguments are those of :class:`OwnerMessages`."""
    if isinstance(compressor, Uniform):
        return _uniform_messages(compressor, lengths, owners, workers, dtype, gpu_tile)
    return OwnerMessages(compressor, lengths, owners, workers, dtype)
