"""Lean's all-reduce: a reduce-scatter of whole blocks to their owners, the row rules, and an all-gather."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.lean.embedding_chunks import EmbeddingChunks, embedding_bytes
from lightning_slowmo.algorithms.lean.embeddings import undo_elementwise_scaling
from lightning_slowmo.algorithms.lean.progress_state import ProgressState
from lightning_slowmo.communication.buckets import Bucket, segment_norms
from lightning_slowmo.communication.workers import one_phase_bytes
from lightning_slowmo.compression import Uniform
from lightning_slowmo.compression.owner_messages import OwnerMessages
from lightning_slowmo.runtime.all_reduce.chunks import Chunks, reduce_by_width
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean, bucket_generator
from lightning_slowmo.runtime.all_reduce.residuals import (
    chunk_ranges,
    first_residual,
    global_parameters,
    second_residual,
)
from lightning_slowmo.runtime.offload import at_rest, scratch, write_back
from lightning_slowmo.runtime.row_rules import embedding_step


class TableMean(CompressedMean):
    """A compressed all-reduce that has a wire format for embedding tables."""

    def chunks(self, runtime: Any, bucket: Bucket, y: Tensor, units: Sequence[int] = ()) -> Chunks:
        """Return the chunks of a bucket; for an embedding table, also rescale ``y`` in place."""
        if bucket.parameters[0] not in runtime.tables:
            return super().chunks(runtime, bucket, y, units)
        table = y.view(bucket.tensors[0].shape)
        rms = undo_elementwise_scaling(runtime.optimizer, bucket, table)
        return EmbeddingChunks(runtime.senders, self.compressor, table, rms, embedding_step)  # type: ignore[arg-type]

    def bytes_sent(self, runtime: Any, bucket: Bucket) -> int:
        """See :class:`CompressedMean`."""
        if bucket.parameters[0] not in runtime.tables:
            return super().bytes_sent(runtime, bucket)
        return embedding_bytes(runtime.workers.size, self.compressor, *bucket.tensors[0].shape)  # type: ignore[arg-type]


class BlockMean(TableMean):
    """Lean's all-reduce: embedding tables are divided among the owners by rows, and all other tensors by blocks."""

    overwrites_input = False

    def __call__(self, runtime: Any, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """Launch the all-reduce of ``y``, this worker's values of a bucket, which must not change until it ends."""
        device = bucket.tensors[0].device
        if bucket.parameters[0] in runtime.tables:
            return super().__call__(runtime, bucket, y.to(device, copy=True))
        return runtime.workers.launch_two_phases(_BlockAllReduce(self, runtime, bucket, y).reduce_scatter, device)

    def chunks(self, runtime: Any, bucket: Bucket, y: Tensor, units: Sequence[int] = ()) -> Chunks:
        """Return the chunks of a bucket. The progress rule treats an owner's rows of a table as one block."""
        chunks = super().chunks(runtime, bucket, y, units)
        if isinstance(chunks, EmbeddingChunks):
            like = first_residual(runtime, bucket).tensors[0]
            progress = ProgressState(runtime.progress_rule(), runtime.state, chunk_ranges(bucket, chunks), like)
            chunks.rule = partial(_lengthened_embedding_step, progress)
        return chunks

    def bytes_sent(self, runtime: Any, bucket: Bucket) -> int:
        """See :class:`CompressedMean`."""
        if bucket.parameters[0] in runtime.tables:
            return super().bytes_sent(runtime, bucket)
        return 2 * one_phase_bytes(sum(runtime.bucket_layout(bucket).messages.sizes), runtime.workers.size)


def _lengthened_embedding_step(progress: ProgressState, deltas: Tensor, rms: Tensor, shares: Sequence[float]) -> Tensor:
    """Return :func:`embedding_step` times its gain, as a vector."""
    step, flat = embedding_step(deltas, rms, shares).flatten(), deltas.flatten(1)
    return progress.lengthen(step, flat.mean(0), torch.linalg.vector_norm(flat, dim=1, keepdim=True))


class _BlockAllReduce:
    """The all-reduce of one bucket. The training thread only collects its tensors; the phases may run elsewhere.

    Offloaded tensors are on the device only while a phase computes with them.
    """

    def __init__(self, average: Any, runtime: Any, bucket: Bucket, values: Tensor) -> None:
        self.workers, self.share = runtime.senders, runtime.workers.share
        self.layout, self.device = runtime.bucket_layout(bucket), bucket.tensors[0].device
        self.reduce_matrix = partial(average.reduce_fn, shares=runtime.workers.shares)
        self.generator = None
        if not isinstance(average.compressor, Uniform):
            self.generator = bucket_generator(average.seed, runtime, bucket)
        self.values = at_rest(runtime, values)
        self.result = torch.empty_like(self.values)
        self.anchor, self.residual = global_parameters(runtime, bucket), first_residual(runtime, bucket)
        if any(hasattr(p, "manifold") for p in bucket.parameters):  # another fragment's outer step projects them
            self.anchor.tensors = [x.clone() for x in self.anchor.tensors]
        self.own_residual = second_residual(runtime, self.layout.owned, self.residual)
        self.progress = ProgressState(runtime.progress_rule(), runtime.state, self.layout.owned, self.own_residual)

    def reduce_scatter(self) -> Callable[[], Callable[[], Tensor]]:
        """Send the quantized pseudo-gradient to the owners, and return the function that launches the all-gather."""
        delta = self.anchor.add_to(scratch(self.result, self.device).copy_(self.values), -1)
        if self.share != 1:
            delta.mul_(self.share)
        messages = self.layout.messages.encode(self.residual.add_to(delta), self.generator)
        wait = self.workers.send_to_owners(messages, self.layout.messages.sizes)
        self.residual.write(delta)
        return lambda: self._all_gather(wait())

    def _all_gather(self, received: Tensor) -> Callable[[], Tensor]:
        """Send the outer step of this worker's blocks, and return a function that waits for the new parameters."""
        if own := self.layout.own_message:
            step = self._outer_step(own, received)
            residual = self.own_residual.to(self.device).add_(step)
            message = own.encode(residual, self.generator)
            write_back(self.own_residual, residual)
        else:
            message = received.new_empty(0)
        wait = self.workers.gather_from_owners(message, self.layout.messages.sizes)
        return lambda: self._new_parameters(wait())

    def _new_parameters(self, messages: Tensor) -> Tensor:
        step = self.layout.messages.decode(messages, scratch(self.result, self.device))
        return self.anchor.add_to(write_back(self.result, step))

    def _outer_step(self, own: OwnerMessages, received: Tensor) -> Tensor:
        """Reduce each block in the workers' messages, and return the results as one vector."""
        if received.is_cuda:
            return self.progress.lengthen(*self._reduce_together(own.decode_stack(received)))
        return self.progress.lengthen(*self._reduce_each(own.decode_blocks(received)))

    def _reduce_each(self, blocks: Iterable[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Return the outer steps, the means and the workers' norms, each block's while it is in a CPU's cache."""
        steps, means, norms = [], [], []
        for deltas, width in zip(blocks, self.layout.widths, strict=True):
            means.append(deltas.mean(0))
            steps.append(self.reduce_matrix(deltas.unflatten(1, (-1, width))).flatten() if width > 1 else means[-1])
            norms.append(torch.linalg.vector_norm(deltas, dim=1))
        return torch.cat(steps), torch.cat(means), torch.stack(norms, 1)

    def _reduce_together(self, deltas: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the same as :meth:`_reduce_each` for [workers, elements], without visiting the blocks."""
        widths, blocks = zip(*self.layout.runs, strict=True)
        runs = deltas.split([width * sum(heights) for width, heights in self.layout.runs], 1)
        step = reduce_by_width([*zip(runs, widths, strict=True)], self.reduce_matrix, blocks)
        norms = segment_norms(deltas.view(-1), self.layout.owned.lengths * len(deltas))
        return step, deltas.mean(0), norms.view(len(deltas), -1)
