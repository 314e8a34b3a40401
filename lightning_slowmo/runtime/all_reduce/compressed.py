"""Compressed all-reduce, as a reduce-scatter and an all-gather or along a ring. All workers get identical results."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket, precise, wait_for
from lightning_slowmo.communication.sharding import shard_index
from lightning_slowmo.compression import Compressor, Identity, Uniform, seeded_generator
from lightning_slowmo.kernels import PLAIN
from lightning_slowmo.runtime.all_reduce.base import BucketMean
from lightning_slowmo.runtime.all_reduce.chunks import BatchedChunks, Chunks
from lightning_slowmo.runtime.all_reduce.residuals import global_parameters, residuals
from lightning_slowmo.runtime.error_feedback import require_convergence, residual_growth
from lightning_slowmo.runtime.offload import at_rest, scratch, write_back
lazy from lightning_slowmo.runtime.base import Runtime

Message = Literal["difference", "model"]
"""What is compressed: the difference from the global parameters, or the parameters themselves."""


@dataclass(frozen=True)
class CompressedMean(BucketMean):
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

    compressor: Compressor
    transport: Literal["two_shot", "ring"] = "two_shot"
    message: Message = "difference"
    error_feedback: bool = True
    seed: int = 0
    reduce_fn: Callable[..., Tensor] | None = None

    @property
    def separable(self) -> bool:
        """See :class:`FragmentMean`."""
        return isinstance(self.compressor, Uniform | Identity)

    @property
    def yields_mean(self) -> bool:
        """See :class:`FragmentMean`."""
        return self.reduce_fn is None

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

    def chunks(self, runtime: Runtime, bucket: Bucket, y: Tensor) -> Chunks:
        """Return the chunk layout and message format for ``y``, the vector that is sent for a bucket."""
        generator = bucket_generator(self.seed, runtime, bucket)
        batched = isinstance(self.compressor, Uniform) and self.compressor.bucket % 8 == 0
        kind = BatchedChunks if batched and self.transport == "two_shot" else Chunks
        rows, kernels = self.rows(bucket), runtime._kernels or PLAIN
        return kind(runtime.senders, self.compressor, bucket.sizes, y.dtype, generator, rows, kernels)

    def bytes_sent(self, runtime: Runtime, bucket: Bucket) -> int:
        """Return the bytes that a worker sends for a bucket, which follow from its layout."""
        like = torch.empty(0, dtype=precise(bucket.tensors[0].dtype))
        return 2 * (runtime.workers.size - 1) * self.chunks(runtime, bucket, like).message_bytes

    def rows(self, bucket: Bucket) -> list[int]:
        """Return each tensor's row length, at whose multiples chunks may end; 1 if they may end anywhere."""
        pairs = zip(bucket.parameters, bucket.tensors, strict=True)  # a complex vector is stored as a matrix
        return [t[0].numel() if p.dim() > 1 and self.reduce_fn else 1 for p, t in pairs]


def two_shot_mean(compressor: Compressor, error_feedback: bool | None, optimizer: Optimizer) -> CompressedMean:
    """Return the all-reduce that these two arguments of :class:`~lightning_slowmo.DiLoCo` describe."""
    if error_feedback is None and compressor.unbiased:  # the two phases magnify a residual that fades more slowly
        error_feedback = residual_growth(compressor, optimizer) < 0.5
    elif error_feedback is not False:
        require_convergence(compressor, optimizer)
    return CompressedMean(compressor, error_feedback=error_feedback is not False)


def bucket_generator(seed: int, runtime: Runtime, bucket: Bucket, round: int | None = None) -> torch.Generator:
    """Return the source of a compressor's noise in a round, by default this sync. Each worker and shard has its own."""
    stream = runtime.workers.rank + runtime.workers.size * shard_index(bucket.parameters[0])
    return seeded_generator(seed, stream, runtime.syncs if round is None else round)


def two_shots(
    chunks: Chunks,
    x: Tensor,
    errors: tuple[Bucket, Tensor] | None,
    reduce_fn: Callable[[Tensor], Tensor] | None,
    device: torch.device,
) -> Callable[[], Callable[[], Tensor]]:
    """Launch the reduce-scatter of a two-shot all-reduce, and return a function that launches its all-gather.

    Args:
        chunks: chunk layout of ``x``.
        x: this worker's values, which the result overwrites.
        errors: error-feedback residuals of the two phases, updated in place.
        reduce_fn: reduction of matrix rows, see :class:`CompressedMean`.
        device: the device that computes, which is not that of ``x`` if it is offloaded.
    """
    workers = chunks.workers
    values = errors[0].add_to(x.to(device)) if errors else x.to(device)
    incoming = workers.all_to_all(chunks.encode_all(values, keep_residual=bool(errors)))
    if errors:
        errors[0].write(values)

    def reduce_and_gather() -> Callable[[], Tensor]:
        mean = chunks.reduce(incoming(), reduce_fn, scratch=chunks.of(x)[workers.rank])
        own = errors[1].to(device).add_(mean) if errors else mean
        message = chunks.encode_own(own, keep_residual=bool(errors))
        if errors:
            write_back(errors[1], own)
        outgoing = workers.all_gather(message)
        return lambda: write_back(x, chunks.decode_all(outgoing(), out=scratch(x, device)))

    return reduce_and_gather


def ring(chunks: Chunks, x: Tensor, device: torch.device) -> Callable[[], Tensor]:
    """Return a function that runs a ring all-reduce, recompressing each chunk's partial sum at every hop.

    The arguments are those of :func:`two_shots`; ``x`` is overwritten. The error grows with the number of workers.
    """
    workers, n, rank = chunks.workers, chunks.workers.size, chunks.workers.rank

    def hop(message: Tensor) -> Tensor:
        return wait_for(workers.send(message, [(rank + 1) % n], [(rank - 1) % n]))[0]

    def result() -> Tensor:
        values = x.to(device).div_(n)
        mine = chunks.of(values)
        owner = (rank - 1) % n  # after n - 1 hops this worker has the whole sum of its own chunk
        message = chunks.encode(mine[owner], owner)
        for _ in range(n - 1):
            owner = (owner - 1) % n
            chunks.decode(hop(message), owner).add_to(mine[owner])
            message = chunks.encode(mine[owner], owner)
        chunks.decode(message, owner).write_to(mine[owner])
        for _ in range(n - 1):
            owner = (owner - 1) % n
            message = hop(message)
            chunks.decode(message, owner).write_to(mine[owner])
        return write_back(x, values)

    return result
