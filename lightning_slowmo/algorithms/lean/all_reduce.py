"""Lean's all-reduce: a reduce-scatter of whole blocks to their owners, the row rules, and an all-gather."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.lean.blocks import blocks_of
from lightning_slowmo.algorithms.lean.embedding_chunks import EmbeddingChunks, embedding_bytes
from lightning_slowmo.algorithms.lean.embeddings import undo_elementwise_scaling
from lightning_slowmo.algorithms.lean.progress_state import ProgressState
from lightning_slowmo.communication.buckets import Bucket, precise, segment_norms
from lightning_slowmo.communication.layout import WHOLE, matrix_shape
from lightning_slowmo.communication.workers import one_phase_bytes
from lightning_slowmo.compression import Compressor, Uniform
from lightning_slowmo.compression.owner_messages import OwnerMessages, owner_messages
from lightning_slowmo.runtime.compressed_all_reduce import (
    ERRORS,
    Chunks,
    CompressedMean,
    bucket_generator,
    first_residual,
    global_parameters,
    hand_over_residuals,
    reduce_by_width,
)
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
        if bucket.parameters[0] in runtime.tables:
            return super().__call__(runtime, bucket, y.clone())
        return runtime.workers.launch_two_phases(_BlockAllReduce(self, runtime, bucket, y).reduce_scatter, y.device)

    def chunks(self, runtime: Any, bucket: Bucket, y: Tensor, units: Sequence[int] = ()) -> Chunks:
        """Return the chunks of a bucket. The progress rule treats an owner's rows of a table as one block."""
        chunks = super().chunks(runtime, bucket, y, units)
        if isinstance(chunks, EmbeddingChunks):
            table, progress = bucket.parameters[0], ProgressState(runtime.progress_rule(), y)
            start = (bucket.slices.get(table, WHOLE).start or 0) * chunks.width
            owned = {start + offset: length for offset, length in chunks.owned.values()}
            progress.collect(runtime.state[table], range(start, start + len(y)), owned)
            chunks.rule = partial(_lengthened_embedding_step, progress)
        return chunks

    def bytes_sent(self, runtime: Any, bucket: Bucket) -> int:
        """See :class:`CompressedMean`."""
        if bucket.parameters[0] in runtime.tables:
            return super().bytes_sent(runtime, bucket)
        return 2 * one_phase_bytes(sum(wire_format(self.compressor, runtime, bucket).sizes), runtime.workers.size)


def _lengthened_embedding_step(progress: ProgressState, deltas: Tensor, rms: Tensor, shares: Sequence[float]) -> Tensor:
    """Return :func:`embedding_step` times its gain, as a vector."""
    step, flat = embedding_step(deltas, rms, shares).flatten(), deltas.flatten(1)
    return progress.lengthen(step, flat.mean(0), torch.linalg.vector_norm(flat, dim=1, keepdim=True))


def wire_format(compressor: Compressor, runtime: Any, bucket: Bucket) -> OwnerMessages:
    """Return the messages of a bucket."""
    lengths, owners = [], []
    for p in bucket.parameters:
        width, owner_of = _row_length(p), runtime.owners[p]
        for block in blocks_of(p, bucket.slices.get(p, WHOLE)):
            lengths.append(len(block) * width)
            owners.append(owner_of[block.start])
    dtype = precise(bucket.tensors[0].dtype)
    return owner_messages(compressor, tuple(lengths), tuple(owners), runtime.workers.size, dtype)


def _row_length(p: Tensor) -> int:
    """Return the number of real numbers in a row."""
    return matrix_shape(p)[1] * (2 if p.is_complex() else 1)


class _BlockAllReduce:
    """The all-reduce of one bucket. The training thread only collects its tensors; the phases may run elsewhere."""

    def __init__(self, average: Any, runtime: Any, bucket: Bucket, values: Tensor) -> None:
        self.workers, self.share = runtime.senders, runtime.workers.share
        self.format = wire_format(average.compressor, runtime, bucket)
        self.reduce_matrix = partial(average.reduce_fn, shares=runtime.workers.shares)
        self.generator = None
        if not isinstance(average.compressor, Uniform):
            self.generator = bucket_generator(average.seed, runtime, bucket)
        self.values, self.result = values, torch.empty_like(values)
        self.anchor, self.residual = global_parameters(runtime, bucket), first_residual(runtime, bucket)
        if any(hasattr(p, "manifold") for p in bucket.parameters):  # another fragment's outer step projects them
            self.anchor.tensors = [x.clone() for x in self.anchor.tensors]
        # For each block that this worker owns; a vector, which a matrix of one row is too, has the width 1.
        self.widths: list[int] = []
        self.own_residuals: list[Tensor] = []
        self.progress = ProgressState(runtime.progress_rule(), values)
        for p in bucket.parameters:
            self._collect_own_blocks(runtime, p, blocks_of(p, bucket.slices.get(p, WHOLE)))

    def _collect_own_blocks(self, runtime: Any, p: Tensor, blocks: Sequence[range]) -> None:
        """Look up or create the state of this worker's blocks, and give up that of blocks that it no longer owns."""
        width, owner_of, state = _row_length(p), runtime.owners[p], runtime.state[p]
        elements = range(blocks[0].start * width, blocks[-1].stop * width)
        owned = {rows.start * width: len(rows) * width for rows in blocks if owner_of[rows.start] == self.workers.rank}
        hand_over_residuals(runtime, p, elements, owned)
        self.progress.collect(state, elements, owned)
        for at, length in owned.items():
            residuals = state.setdefault(ERRORS[1], {})
            if at not in residuals:
                residuals[at] = self.values.new_zeros(length)
            self.own_residuals.append(residuals[at])
            self.widths.append(width if p.dim() > 1 and matrix_shape(p)[0] > 1 else 1)

    def reduce_scatter(self) -> Callable[[], Callable[[], Tensor]]:
        """Send the quantized pseudo-gradient to the owners, and return the function that launches the all-gather."""
        delta = self.anchor.add_to(self.result.copy_(self.values), -1)
        if self.share != 1:
            delta.mul_(self.share)
        messages = self.format.encode(self.residual.add_to(delta), self.generator)
        wait = self.workers.send_to_owners(messages, self.format.sizes)
        self.residual.write(delta)
        return lambda: self._all_gather(wait())

    def _all_gather(self, received: Tensor) -> Callable[[], Tensor]:
        """Send the outer step of this worker's blocks, and return a function that waits for the new parameters."""
        if self.widths:
            own = self.format.of_owner(self.workers.rank)
            step = self._outer_step(own.decode_blocks(received))
            blocks = step.split(own.lengths)
            torch._foreach_add_(blocks, self.own_residuals)
            message = own.encode(step, self.generator)
            torch._foreach_copy_(self.own_residuals, blocks)
        else:
            message = received.new_empty(0)
        wait = self.workers.gather_from_owners(message, self.format.sizes)
        return lambda: self.anchor.add_to(self.format.decode(wait(), self.result))

    def _outer_step(self, blocks: Iterable[Tensor]) -> Tensor:
        """Reduce each block, given as [workers, elements], and return the results as one vector."""
        step, mean, norms = self._reduce_together([*blocks]) if self.values.is_cuda else self._reduce_each(blocks)
        return self.progress.lengthen(step, mean, norms)

    def _reduce_each(self, blocks: Iterable[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Return the outer steps, the means and the workers' norms, each block's while it is in a CPU's cache."""
        steps, means, norms = [], [], []
        for deltas, width in zip(blocks, self.widths, strict=True):
            means.append(deltas.mean(0))
            steps.append(self.reduce_matrix(deltas.unflatten(1, (-1, width))).flatten() if width > 1 else means[-1])
            norms.append(torch.linalg.vector_norm(deltas, dim=1))
        return torch.cat(steps), torch.cat(means), torch.stack(norms, 1)

    def _reduce_together(self, blocks: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Return the same as :meth:`_reduce_each` with few kernels."""
        step = reduce_by_width([*zip(blocks, self.widths, strict=True)], self.reduce_matrix)
        deltas = torch.cat([*blocks], 1)
        norms = segment_norms(deltas.view(-1), [block.shape[1] for block in blocks] * len(deltas))
        return step, deltas.mean(0), norms.view(len(deltas), -1)
