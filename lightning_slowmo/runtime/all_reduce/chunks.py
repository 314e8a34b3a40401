"""Divides a vector among the workers, and encodes the chunks as messages of equal size."""

from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from math import ceil, log2
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, Uniform
from lightning_slowmo.compression.segments import slice_segments
from lightning_slowmo.compression.table import tables
from lightning_slowmo.kernels import PLAIN, Kernels
from lightning_slowmo.kernels.codec import Decoded


class Chunks:
    """Splits a vector into one chunk per worker, its owner, and encodes the chunks as messages of equal size.

    Args:
        workers: the process group.
        compressor: compressor of all messages.
        segments: lengths of the tensors in the vector.
        dtype: dtype of the vector.
        generator: source of the compressor's randomness.
        rows: row length of each tensor; a chunk never ends inside a row. Default: 1.
        kernels: the implementation of the compressor.

    Attributes:
        owned: for each tensor in this worker's chunk, by its index, the first of its elements there and their number.
    """

    def __init__(
        self,
        workers: Workers,
        compressor: Compressor,
        segments: Sequence[int],
        dtype: torch.dtype,
        generator: torch.Generator,
        rows: Sequence[int] = (),
        kernels: Kernels = PLAIN,
    ) -> None:
        self.workers, self.compressor, self.dtype, self.generator = workers, compressor, dtype, generator
        rows, starts = rows or [1] * len(segments), list(accumulate(segments, initial=0))
        ends = []
        for end in (starts[-1] * rank // workers.size for rank in range(workers.size)):
            tensor = bisect(starts, end) - 1
            ends.append(end - (end - starts[tensor]) % rows[tensor])
        ends.append(starts[-1])
        self.segments = [slice_segments(segments, *bounds) for bounds in pairwise(ends)]
        self.codecs = [kernels.codec(compressor, own, dtype) for own in self.segments]
        self.bytes = [codec.nbytes for codec in self.codecs]
        first, last = ends[workers.rank : workers.rank + 2]
        self.owned = {
            index: (max(first - start, 0), min(end, last) - max(start, first))
            for index, (start, end) in enumerate(pairwise(starts))
            if min(end, last) > max(start, first)
        }
        self.rows = [rows[index] for index in self.owned]

    @property
    def message_bytes(self) -> int:
        """The size of each message."""
        return max(self.bytes)

    def of(self, x: Tensor) -> tuple[Tensor, ...]:
        """Split a vector into its chunks."""
        return x.split([sum(own) for own in self.segments])

    def reduce(
        self, messages: Tensor, reduce_fn: Callable[[Tensor], Tensor] | None = None, scratch: Tensor | None = None
    ) -> Tensor:
        """Decode every worker's message for this worker's chunk, and return their mean; for matrices, ``reduce_fn``.

        The result may be computed in ``scratch``, a vector like the chunk.
        """
        if reduce_fn is None or not self.rows:
            return self._mean(messages, scratch)
        pairs = zip(self.decode_segments(messages), self.rows, strict=True)
        if messages.is_cuda:
            return reduce_by_width([*pairs], reduce_fn)
        return torch.cat([reduce_fn(x.unflatten(1, (-1, row))).flatten() if row > 1 else x.mean(0) for x, row in pairs])

    def encode_all(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return one message per chunk. With ``keep_residual``, also subtract their decoded values from ``x``."""
        return torch.stack([self.encode(chunk, owner, keep_residual) for owner, chunk in enumerate(self.of(x))])

    def encode_own(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return the message for this worker's chunk ``x``; ``keep_residual`` is as for :meth:`encode_all`."""
        return self.encode(x, self.workers.rank, keep_residual)

    def _mean(self, messages: Tensor, scratch: Tensor | None) -> Tensor:
        return self.codecs[self.workers.rank].mean(messages[:, : self.bytes[self.workers.rank]], scratch)

    def decode_segments(self, messages: Tensor) -> Iterable[Tensor]:
        """Decode every worker's message for this worker's chunk, as one [workers, elements] tensor per segment."""
        return self.decode_stack(messages).split(self.segments[self.workers.rank] or [0], dim=1)

    def decode_stack(self, messages: Tensor) -> Tensor:
        """Decode every worker's message for this worker's chunk, as [workers, elements]."""
        return torch.stack([self.decode(message, self.workers.rank).vector() for message in messages])

    def decode_all(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode one message per chunk into the vector ``out``, and return it."""
        for owner, (message, chunk) in enumerate(zip(messages, self.of(out), strict=True)):
            self.decode(message, owner).write_to(chunk)
        return out

    def encode(self, chunk: Tensor, owner: int, keep_residual: bool = False) -> Tensor:
        """Compress a chunk, and pad the payload to the common message size."""
        payload = self.codecs[owner].encode(chunk, self.generator, keep_residual)
        return pad(payload, (0, self.message_bytes - self.bytes[owner]))

    def decode(self, message: Tensor, owner: int) -> Decoded:
        """Decompress the message for a chunk."""
        return self.codecs[owner].decode(message[: self.bytes[owner]])


def reduce_by_width(pieces: Sequence[tuple[Tensor, int]], reduce_fn: Callable[..., Tensor]) -> Tensor:
    """Reduce [workers, elements] tensors, each given with its row length, in few calls: a GPU's cost is per kernel.

    Matrices whose widths round up to the same power of 4 are padded with zeros to one width, and reduced together.
    """
    batches: dict[int, dict[int, Tensor]] = {}
    for index, (x, width) in enumerate(pieces):
        batches.setdefault(ceil(log2(width) / 2), {})[index] = x.unflatten(1, (-1, width))
    results = {}
    for batch in batches.values():
        heights, widths = ([x.shape[dim] for x in batch.values()] for dim in (1, 2))
        padded = [x if x.shape[2] == max(widths) else pad(x, (0, max(widths) - x.shape[2])) for x in batch.values()]
        deltas = torch.cat(padded, 1) if padded[1:] else padded[0]
        reduced = reduce_fn(deltas, heights=heights) if max(widths) > 1 else deltas.mean(0)
        for index, rows, width in zip(batch, reduced.split(heights), widths, strict=True):
            results[index] = rows[:, :width]
    return torch.cat([results[index].flatten() for index in range(len(pieces))])


class BatchedChunks(Chunks):
    """Encodes and decodes all chunks in one batch, so that the kernel count is independent of the worker count."""

    compressor: Uniform

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.all, self.own = tables(self.compressor, tuple(self.segments), self.workers.rank)

    @property
    def message_bytes(self) -> int:
        """See :class:`Chunks`."""
        return sum(self.all.message_layout(self.dtype))

    def encode_all(self, x: Tensor, keep_residual: bool) -> Tensor:
        """See :class:`Chunks`."""
        return self.all.encode(x, keep_residual)

    def encode_own(self, x: Tensor, keep_residual: bool) -> Tensor:
        """See :class:`Chunks`."""
        return self.own.encode(x, keep_residual)[0]

    def _mean(self, messages: Tensor, scratch: Tensor | None) -> Tensor:
        return self.decode_stack(messages).mean(0)

    def decode_segments(self, messages: Tensor) -> Iterable[Tensor]:
        """See :class:`Chunks`."""
        return self.own.decode_segments(messages, self.dtype)

    def decode_stack(self, messages: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return self.own.decode_stack(messages, self.dtype)

    def decode_all(self, messages: Tensor, out: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return self.all.decode(messages, out)
