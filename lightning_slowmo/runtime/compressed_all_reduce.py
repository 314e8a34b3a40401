"""Compressed all-reduce, as a reduce-scatter and an all-gather or along a ring. All workers get identical results."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from inspect import signature
from itertools import accumulate, chain, pairwise
from math import ceil, log2
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_slowmo.communication.buckets import Bucket, precise, wait_for
from lightning_slowmo.communication.layout import WHOLE
from lightning_slowmo.communication.sharding import shard_index
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, Uniform, seeded_generator, slice_segments
from lightning_slowmo.compression.table import tables
from lightning_slowmo.runtime.offload import at_rest, scratch, write_back
from lightning_slowmo.runtime.owned_ranges import OwnedRanges, Ownership

if TYPE_CHECKING:
    from lightning_slowmo.runtime.base import Runtime

Message = Literal["difference", "model"]
"""What is compressed: the difference from the global parameters, or the parameters themselves."""

ERRORS = "error", "error of means"
"""State keys of a parameter's error-feedback residuals. That of the reduce-scatter has the parameter's shape. That of
the all-gather is a dictionary of the ranges that this worker owns, by the index of their first element."""


@dataclass(frozen=True)
class CompressedMean:
    """Compressed all-reduce of the workers' parameters y_i: x + mean_i C(y_i - x) for global parameters x.

    Args:
        compressor: the compressor C.
        transport: ``"two_shot"`` (reduce-scatter to each chunk's owner, then all-gather) or ``"ring"``.
        message: whether the difference from x or the parameters themselves are compressed.
        error_feedback: whether the compression error is added to the next message; ``"two_shot"`` only.
        seed: seed of the compressor's randomness.
        reduce_fn: replaces the mean for matrices; ``"two_shot"`` only. It receives all workers' weighted differences
            for the rows in a chunk, as [workers, rows, columns], and the weights ``Workers.shares``. If it takes
            ``heights``, a GPU gives it the rows of several matrices at once, and the number of rows of each.
    """

    weighted = True  # by Workers.shares

    compressor: Compressor
    transport: Literal["two_shot", "ring"] = "two_shot"
    message: Message = "difference"
    error_feedback: bool = True
    seed: int = 0
    reduce_fn: Callable[..., Tensor] | None = None

    def __call__(self, runtime: Runtime, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """Launch the all-reduce of ``y``, this worker's values of a bucket, which are overwritten.

        The result is in host memory if the runtime offloads its state.
        """
        x = global_parameters(runtime, bucket) if self.message == "difference" else None
        y = runtime.workers.weigh(x.add_to(y, -1) if x else y)
        chunks, device = self.chunks(runtime, bucket, y), bucket.tensors[0].device
        if self.transport == "ring":
            mean = ring(chunks, at_rest(runtime, y), device)
        else:
            errors = residuals(runtime, bucket, chunks) if self.error_feedback else None
            reduce_fn = partial(self.reduce_fn, shares=runtime.workers.shares) if self.reduce_fn else None
            phases = partial(two_shots, chunks, at_rest(runtime, y), errors, reduce_fn, device)
            mean = runtime.workers.launch_two_phases(phases, device)
        return lambda: x.add_to(mean()) if x else mean()

    def chunks(self, runtime: Runtime, bucket: Bucket, y: Tensor, units: Sequence[int] = ()) -> Chunks:
        """Return the chunk layout and message format for ``y``, the vector that is sent for a bucket."""
        generator = bucket_generator(self.seed, runtime, bucket)
        batched = isinstance(self.compressor, Uniform) and self.compressor.bucket % 8 == 0
        kind = BatchedChunks if batched and self.transport == "two_shot" else Chunks
        return kind(runtime.senders, self.compressor, bucket.sizes, y.dtype, generator, self.rows(bucket), units)

    def bytes_sent(self, runtime: Runtime, bucket: Bucket) -> int:
        """Return the bytes that a worker sends for a bucket, which follow from its layout."""
        like = torch.empty(0, dtype=precise(bucket.tensors[0].dtype))
        return 2 * (runtime.workers.size - 1) * self.chunks(runtime, bucket, like).message_bytes

    def rows(self, bucket: Bucket) -> list[int]:
        """Return each tensor's row length, at whose multiples chunks may end; 1 if they may end anywhere."""
        pairs = zip(bucket.parameters, bucket.tensors, strict=True)  # a complex vector is stored as a matrix
        return [t[0].numel() if p.dim() > 1 and self.reduce_fn else 1 for p, t in pairs]


def bucket_generator(seed: int, runtime: Runtime, bucket: Bucket) -> torch.Generator:
    """Return the source of a compressor's noise at this sync, which differs between workers and between shards."""
    stream = runtime.workers.rank + runtime.workers.size * shard_index(bucket.parameters[0])
    return seeded_generator(seed, stream, runtime.syncs)


def global_parameters(runtime: Runtime, bucket: Bucket) -> Bucket:
    """Return the global parameters of a bucket, in the dtype of the model. Offloaded ones stay in host memory."""
    x, like = runtime.slow_bucket(bucket, "anchor"), bucket.tensors[0]
    x.tensors = [t.to(like.dtype) for t in x.tensors]
    return x


class Chunks:
    """Splits a vector into one chunk per worker, its owner, and encodes the chunks as messages of equal size.

    Args:
        workers: the process group.
        compressor: compressor of all messages.
        segments: lengths of the tensors in the vector.
        dtype: dtype of the vector.
        generator: source of the compressor's randomness.
        rows: row length of each tensor; a chunk never ends inside a row. Default: 1.
        units: for each tensor, a multiple of its row length that a chunk does not split. Default: ``rows``.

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
        units: Sequence[int] = (),
    ) -> None:
        self.workers, self.compressor, self.dtype, self.generator = workers, compressor, dtype, generator
        rows, starts = rows or [1] * len(segments), list(accumulate(segments, initial=0))
        ends = []
        for end in (starts[-1] * rank // workers.size for rank in range(workers.size)):
            tensor = bisect(starts, end) - 1
            ends.append(end - (end - starts[tensor]) % (units or rows)[tensor])
        ends.append(starts[-1])
        self.segments = [slice_segments(segments, *bounds) for bounds in pairwise(ends)]
        self.bytes = [compressor.payload_bytes(own, dtype) for own in self.segments]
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

    def reduce(self, messages: Tensor, reduce_fn: Callable[[Tensor], Tensor] | None = None) -> Tensor:
        """Decode every worker's message for this worker's chunk, and return their mean; for matrices, ``reduce_fn``."""
        if reduce_fn is None or not self.rows:
            return self.decode_stack(messages).mean(0)
        pairs = zip(self.decode_segments(messages), self.rows, strict=True)
        if messages.is_cuda and "heights" in signature(reduce_fn).parameters:
            return reduce_by_width([*pairs], reduce_fn)
        return torch.cat([reduce_fn(x.unflatten(1, (-1, row))).flatten() if row > 1 else x.mean(0) for x, row in pairs])

    def encode_all(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return one message per chunk. With ``keep_residual``, also subtract their decoded values from ``x``."""
        messages = torch.stack([self.encode(chunk, owner) for owner, chunk in enumerate(self.of(x))])
        if keep_residual:
            for owner, chunk in enumerate(self.of(x)):
                chunk -= self.decode(messages[owner], owner)
        return messages

    def encode_own(self, x: Tensor, keep_residual: bool) -> Tensor:
        """Return the message for this worker's chunk ``x``; ``keep_residual`` is as for :meth:`encode_all`."""
        message = self.encode(x, self.workers.rank)
        if keep_residual:
            x.sub_(self.decode(message, self.workers.rank))
        return message

    def decode_segments(self, messages: Tensor) -> Iterable[Tensor]:
        """Decode every worker's message for this worker's chunk, as one [workers, elements] tensor per segment."""
        return self.decode_stack(messages).split(self.segments[self.workers.rank] or [0], dim=1)

    def decode_stack(self, messages: Tensor) -> Tensor:
        """Decode every worker's message for this worker's chunk, as [workers, elements]."""
        return torch.stack([self.decode(message, self.workers.rank) for message in messages])

    def decode_all(self, messages: Tensor, out: Tensor) -> Tensor:
        """Decode one message per chunk into the vector ``out``, and return it."""
        return torch.cat([self.decode(message, owner) for owner, message in enumerate(messages)], out=out)

    def encode(self, chunk: Tensor, owner: int) -> Tensor:
        """Compress a chunk, and pad the payload to the common message size."""
        payload = self.compressor.compress(chunk, self.segments[owner], self.generator)
        return pad(payload, (0, self.message_bytes - self.bytes[owner]))

    def decode(self, message: Tensor, owner: int) -> Tensor:
        """Decompress the message for a chunk."""
        return self.compressor.decompress(message[: self.bytes[owner]], self.segments[owner], self.dtype)


def reduce_by_width(
    pieces: Sequence[tuple[Tensor, int]], reduce_fn: Callable[..., Tensor], blocks: Sequence[Sequence[int]] = ()
) -> Tensor:
    """Reduce [workers, elements] tensors, each given with its row length, in few calls: a GPU's cost is per kernel.

    Matrices whose widths round up to the same power of 4 are padded with zeros to one width, and reduced together. If
    the tensors consist of several matrices each, ``blocks`` has the heights of these.
    """
    batches: dict[int, dict[int, Tensor]] = {}
    for index, (x, width) in enumerate(pieces):
        batches.setdefault(ceil(log2(width) / 2), {})[index] = x.unflatten(1, (-1, width))
    results = {}
    for batch in batches.values():
        heights, widths = ([x.shape[dim] for x in batch.values()] for dim in (1, 2))
        padded = [x if x.shape[2] == max(widths) else pad(x, (0, max(widths) - x.shape[2])) for x in batch.values()]
        deltas = torch.cat(padded, 1) if padded[1:] else padded[0]
        matrices = [*chain(*(blocks[index] for index in batch))] if blocks else heights
        reduced = reduce_fn(deltas, heights=matrices) if max(widths) > 1 else deltas.mean(0)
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

    def decode_segments(self, messages: Tensor) -> Iterable[Tensor]:
        """See :class:`Chunks`."""
        return self.own.decode_segments(messages, self.dtype)

    def decode_stack(self, messages: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return self.own.decode_stack(messages, self.dtype)

    def decode_all(self, messages: Tensor, out: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return self.all.decode(messages, out)


def first_residual(runtime: Runtime, bucket: Bucket) -> Bucket:
    """Return the error-feedback residual of what this worker sends of a bucket."""
    return runtime.slow_bucket(bucket, ERRORS[0], lambda x: x.new_zeros(x.shape))


def second_residual(runtime: Runtime, ranges: OwnedRanges, first: Bucket) -> Tensor:
    """Return the error-feedback residual of the ranges that this worker sends in the all-gather, as a vector.

    Residuals of ranges that have another owner now are added to ``first``, the bucket's :func:`first_residual`.
    """
    for p, at in ranges.given_up(runtime.state, ERRORS[1]):
        residual = runtime.state[p][ERRORS[1]].pop(at)
        elements = runtime.state[p][ERRORS[0]].view(-1)[at : at + len(residual)]
        Bucket([p], tensors=[elements]).add(residual, runtime.workers.size)
    return ranges.pack(runtime.state, ERRORS[1], first.tensors[0])


def chunk_ranges(bucket: Bucket, chunks: Chunks) -> OwnedRanges:
    """Return the ranges of a bucket's parameters that are in this worker's chunk."""
    ownerships = []
    for index, (p, x) in enumerate(zip(bucket.parameters, bucket.tensors, strict=True)):
        start = (bucket.slices.get(p, WHOLE).start or 0) * x.shape[1:].numel()
        offset, length = chunks.owned.get(index, (0, 0))
        ownerships.append(Ownership(p, range(start, start + x.numel()), {start + offset: length} if length else {}))
    return OwnedRanges(ownerships)


def residuals(runtime: Runtime, bucket: Bucket, chunks: Chunks) -> tuple[Bucket, Tensor]:
    """Return the error-feedback residuals of the whole bucket, and as a vector of this worker's reduced chunk."""
    whole = first_residual(runtime, bucket)
    return whole, second_residual(runtime, chunk_ranges(bucket, chunks), whole)


def two_shots(
    chunks: Chunks,
    x: Tensor,
    errors: tuple[Bucket, Tensor] | None = None,
    reduce_fn: Callable[[Tensor], Tensor] | None = None,
    device: torch.device | None = None,
) -> Callable[[], Callable[[], Tensor]]:
    """Launch the reduce-scatter of a two-shot all-reduce, and return a function that launches its all-gather.

    Args:
        chunks: chunk layout of ``x``.
        x: this worker's values, which the result overwrites.
        errors: error-feedback residuals of the two phases, updated in place.
        reduce_fn: reduction of matrix rows, see :class:`CompressedMean`.
        device: the device that computes, if ``x`` is offloaded.
    """
    workers, device = chunks.workers, device or x.device
    values = errors[0].add_to(x.to(device)) if errors else x.to(device)
    incoming = workers.all_to_all(chunks.encode_all(values, keep_residual=bool(errors)))
    if errors:
        errors[0].write(values)

    def reduce_and_gather() -> Callable[[], Tensor]:
        mean = chunks.reduce(incoming(), reduce_fn)
        own = errors[1].to(device).add_(mean) if errors else mean
        message = chunks.encode_own(own, keep_residual=bool(errors))
        if errors:
            write_back(errors[1], own)
        outgoing = workers.all_gather(message)
        return lambda: write_back(x, chunks.decode_all(outgoing(), out=scratch(x, device)))

    return reduce_and_gather


def ring(chunks: Chunks, x: Tensor, device: torch.device | None = None) -> Callable[[], Tensor]:
    """Return a function that runs a ring all-reduce, recompressing each chunk's partial sum at every hop.

    The arguments are those of :func:`two_shots`; ``x`` is overwritten. The error grows with the number of workers.
    """
    workers, n, rank = chunks.workers, chunks.workers.size, chunks.workers.rank

    def hop(message: Tensor) -> Tensor:
        return wait_for(workers.send(message, [(rank + 1) % n], [(rank - 1) % n]))[0]

    def result() -> Tensor:
        values = x.to(device or x.device).div_(n)
        mine = chunks.of(values)
        owner = (rank - 1) % n  # after n - 1 hops this worker has the whole sum of its own chunk
        message = chunks.encode(mine[owner], owner)
        for _ in range(n - 1):
            owner = (owner - 1) % n
            message = chunks.encode(chunks.decode(hop(message), owner).add_(mine[owner]), owner)
        mine[owner].copy_(chunks.decode(message, owner))
        for _ in range(n - 1):
            owner = (owner - 1) % n
            message = hop(message)
            mine[owner].copy_(chunks.decode(message, owner))
        return write_back(x, values)

    return result
