"""Means over the workers of which compressed messages are sent. All workers get the same bits."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, Table, Uniform, seeded_generator, slice_segments

if TYPE_CHECKING:
    from lightning_slowmo.algorithms.base import Running

Message = Literal["difference", "model"]
"""What is compressed: the difference to what the receivers know already, or the model itself."""

ERRORS = "error", "error of means"
"""Names of the slow state that has what messages have left out so far."""


@dataclass(frozen=True)
class CompressedMean:
    """Take the mean of compressed messages: x + mean_i C(y_i - x) for the last common point x.

    Args:
        compressor: C.
        transport: how messages travel: to the owner of each chunk and back, or along a ring.
        message: what is compressed.
        error_feedback: whether what a message leaves out is added to the next one; for two shots.
        seed: of the compressor's randomness.
        reduce_fn: how the owner of some rows of a matrix reduces all workers' differences, [workers, rows, columns], in
            the place of their mean; for two shots. It also gets ``Workers.shares``, by which they are multiplied.
    """

    compressor: Compressor
    transport: Literal["two_shot", "ring"] = "two_shot"
    message: Message = "difference"
    error_feedback: bool = True
    seed: int = 0
    reduce_fn: Callable[..., Tensor] | None = None

    def __call__(self, runtime: Running, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """Begin the mean of a bucket, given this worker's values in it, which are overwritten."""
        x = global_parameters(runtime, bucket) if self.message == "difference" else None
        y = runtime.workers.weigh(x.add_to(y, -1) if x else y)
        generator = seeded_generator(self.seed, runtime.workers.rank, runtime.syncs)
        at_once = isinstance(self.compressor, Uniform) and self.compressor.bucket % 8 == 0
        kind = Tables if at_once and self.transport == "two_shot" else Chunks
        chunks = kind(runtime.workers, self.compressor, bucket.sizes, y.dtype, generator, self.rows(bucket))
        if self.transport == "ring":
            mean = ring(chunks, y)
        else:
            errors = residuals(runtime, bucket, y, chunks) if self.error_feedback else None
            reduce_fn = partial(self.reduce_fn, shares=runtime.workers.shares) if self.reduce_fn else None
            mean = two_shots(chunks, y, errors, reduce_fn)
        return lambda: x.add_to(mean()) if x else mean()

    def rows(self, bucket: Bucket) -> list[int]:
        """Return the length of the rows of each tensor that chunks do not cut; 1 where they may cut anywhere."""
        return [t[0].numel() if t.dim() > 1 and self.reduce_fn else 1 for t in bucket.tensors]


def global_parameters(runtime: Running, bucket: Bucket) -> Bucket:
    """Return the last common point of a bucket, as the parameters could hold it."""
    x, like = runtime.slow_bucket(bucket, "anchor"), bucket.tensors[0]
    x.tensors = [t.to(like.device, like.dtype) for t in x.tensors]
    return x


class Chunks:
    """A vector in one chunk per worker, its owner, and the messages about them, which are equally long.

    Args:
        workers: who takes part.
        compressor: of all messages.
        segments: lengths of the tensors in the vector.
        dtype: of the vector.
        generator: of the compressor's randomness.
        rows: length of the rows of each tensor, which chunks do not cut; 1 for all if left out.
    """

    def __init__(
        self,
        workers: Workers,
        compressor: Compressor,
        segments: Sequence[int],
        dtype: torch.dtype,
        generator: torch.Generator,
        rows: Sequence[int] = (),
    ) -> None:
        self.workers, self.compressor, self.dtype, self.generator = workers, compressor, dtype, generator
        rows, starts = rows or [1] * len(segments), list(accumulate(segments, initial=0))
        ends = []
        for end in (starts[-1] * rank // workers.size for rank in range(workers.size)):
            tensor = bisect(starts, end) - 1
            ends.append(end - (end - starts[tensor]) % rows[tensor])
        ends.append(starts[-1])
        self.segments = [slice_segments(segments, *bounds) for bounds in pairwise(ends)]
        self.bytes = [compressor.payload_bytes(own, dtype) for own in self.segments]
        first, last = ends[workers.rank : workers.rank + 2]
        self.rows = [
            row for row, (start, end) in zip(rows, pairwise(starts), strict=True) if start < last and end > first
        ]

    def of(self, x: Tensor) -> tuple[Tensor, ...]:
        """Cut a vector."""
        return x.split([sum(own) for own in self.segments])

    def matrices(self, own: Tensor) -> Iterator[Tensor]:
        """The matrices, or rows of matrices, in the chunk that this worker owns, or in what each worker says of it."""
        for piece, row in zip(own.split(self.segments[self.workers.rank], dim=-1), self.rows, strict=True):
            if row > 1:
                yield piece.unflatten(-1, (-1, row))

    def encode_all(self, x: Tensor) -> tuple[Tensor, Callable[[], Any]]:
        """Make the messages about all chunks, one a row, and what takes away from ``x`` what they tell."""
        messages = torch.stack([self.encode(chunk, owner) for owner, chunk in enumerate(self.of(x))])

        def forget() -> None:
            for owner, chunk in enumerate(self.of(x)):
                chunk -= self.decode(messages[owner], owner)

        return messages, forget

    def encode_own(self, x: Tensor) -> tuple[Tensor, Callable[[], Any]]:
        """Make the message about the chunk that this worker owns, and what takes away from ``x`` what it tells."""
        message = self.encode(x, self.workers.rank)
        return message, lambda: x.sub_(self.decode(message, self.workers.rank))

    def each(self, messages: Tensor) -> Tensor:
        """Read what each worker says about the chunk that this one owns, one a row."""
        return torch.stack([self.decode(message, self.workers.rank) for message in messages])

    def decode_all(self, messages: Tensor) -> Tensor:
        """Read the messages about all chunks."""
        return torch.cat([self.decode(message, owner) for owner, message in enumerate(messages)])

    def encode(self, chunk: Tensor, owner: int) -> Tensor:
        """Make the message about a chunk."""
        payload = self.compressor.compress(chunk, self.segments[owner], self.generator)
        return torch.nn.functional.pad(payload, (0, max(self.bytes) - self.bytes[owner]))

    def decode(self, message: Tensor, owner: int) -> Tensor:
        """Read a message."""
        return self.compressor.decompress(message[: self.bytes[owner]], self.segments[owner], self.dtype)


class Tables(Chunks):
    """Chunks that are encoded and decoded all at once: a GPU gets as much to do for 32 workers as for two."""

    compressor: Uniform

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        rows = max(sum(-(-length // self.compressor.bucket) for length in own) for own in self.segments)
        self.all = Table(self.compressor, self.segments, rows)
        self.own = Table(self.compressor, [self.segments[self.workers.rank]], rows)

    def encode_all(self, x: Tensor) -> tuple[Tensor, Callable[[], Any]]:
        """See :class:`Chunks`."""
        messages, told = self.all.encode(x)
        return messages, lambda: torch._foreach_sub_(self.all.cut(x), told())

    def encode_own(self, x: Tensor) -> tuple[Tensor, Callable[[], Any]]:
        """See :class:`Chunks`."""
        messages, told = self.own.encode(x)
        return messages[0], lambda: torch._foreach_sub_(self.own.cut(x), told())

    def each(self, messages: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return torch.cat(self.own.pieces(self.own.decode(messages, self.dtype).flatten(1)), dim=1)

    def decode_all(self, messages: Tensor) -> Tensor:
        """See :class:`Chunks`."""
        return torch.cat(self.all.pieces(self.all.decode(messages, self.dtype).view(-1)))


def residuals(runtime: Running, bucket: Bucket, x: Tensor, chunks: Chunks) -> tuple[Tensor, Tensor]:
    """Return what this worker's messages, and the means of the chunk that it owns, have left out so far."""
    own = chunks.of(x)[runtime.workers.rank]
    return runtime.vector(bucket, ERRORS[0], x), runtime.vector(bucket, ERRORS[1], own)


def two_shots(
    chunks: Chunks,
    x: Tensor,
    errors: tuple[Tensor, Tensor] | None = None,
    reduce_fn: Callable[[Tensor], Tensor] | None = None,
) -> Callable[[], Tensor]:
    """Begin a mean: each worker averages one chunk of all, and sends it to everybody.

    Args:
        chunks: those of ``x``.
        x: this worker's values.
        errors: what this worker's messages and its means have left out so far; added to the next ones, and updated.
        reduce_fn: what becomes of the differences of each matrix, or some of its rows, see :class:`CompressedMean`.
    """
    workers = chunks.workers
    x = errors[0].add_(x) if errors else x
    leaving, forget = chunks.encode_all(x)
    arriving = workers.all_to_all(leaving)
    if errors:
        forget()

    def send_mean() -> Callable[[], Tensor]:
        each = chunks.each(arriving())
        mean = each.mean(0)
        for matrix, differences in zip(chunks.matrices(mean), chunks.matrices(each), strict=True) if reduce_fn else ():
            matrix.copy_(reduce_fn(differences))  # type: ignore[misc]
        mean = errors[1].add_(mean) if errors else mean
        message, forget = chunks.encode_own(mean)
        leaving = workers.all_gather(message)
        if errors:
            forget()
        return leaving

    means = workers.defer(send_mean)
    return lambda: chunks.decode_all(means()())


def ring(chunks: Chunks, x: Tensor) -> Callable[[], Tensor]:
    """Begin a mean along a ring: the partial sum of each chunk is compressed anew at every hop, and travels on whole.

    The arguments are those of :func:`two_shots`; ``x`` is overwritten. The error grows with the number of workers.
    """
    workers, n, rank = chunks.workers, chunks.workers.size, chunks.workers.rank

    def pass_on(message: Tensor) -> Tensor:
        return workers.send(message, [(rank + 1) % n], [(rank - 1) % n])()[0]

    def result() -> Tensor:
        mine = chunks.of(x.div_(n))
        owner = (rank - 1) % n  # after n - 1 hops this worker has the whole sum of its own chunk
        message = chunks.encode(mine[owner], owner)
        for _ in range(n - 1):
            owner = (owner - 1) % n
            message = chunks.encode(chunks.decode(pass_on(message), owner).add_(mine[owner]), owner)
        mine[owner].copy_(chunks.decode(message, owner))
        for _ in range(n - 1):
            owner = (owner - 1) % n
            message = pass_on(message)
            mine[owner].copy_(chunks.decode(message, owner))
        return x

    return result
