"""The kernels in plain torch. They are the interface and the reference, and they are what a GPU runs."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_slowmo.communication.buckets import Bucket, repeated, segment_norms, segment_norms_and_dots
from lightning_slowmo.compression import Compressor
from lightning_slowmo.compression.owner_messages import OwnerMessages
from lightning_slowmo.compression.segments import joined
from lightning_slowmo.kernels.codec import Codec
from lightning_slowmo.kernels.orthogonalize import in_blocks, orthogonalized
from lightning_slowmo.kernels.owned_blocks import Batch, OwnedBlocks, Run
from lightning_slowmo.kernels.row_rules import RowTargets, embedding_step, match_norms, row_targets

SWITCH = "SLOWMO_KERNELS"
"""The environment variable that selects the ``plain`` kernels; or, for tests, those of ``triton`` even on a CPU."""


@dataclass(frozen=True)
class RowRule:
    """How an owner reduces the rows of a matrix: see :mod:`~lightning_slowmo.kernels.row_rules`.

    Attributes:
        match_norms: True for ``norm_matched_mean``, and False for ``orthogonalized_mean``.
        shares: the workers' weights; empty if they are equal.
    """

    match_norms: bool
    shares: Sequence[float] = ()

    def __call__(self, means: Sequence[Tensor], norms: Tensor, heights: Sequence[Sequence[int]]) -> list[Tensor]:
        """Return the outer steps of several matrices. One of a single column is a vector, and keeps its mean.

        Args:
            means: the workers' mean of each matrix.
            norms: each worker's norm of each row of them all.
            heights: the heights of each matrix's blocks.
        """
        if all(mean.shape[1] == 1 for mean in means):
            return [*means]
        if norms.is_cpu and [*map(len, heights)] == [1]:  # without heights, it is orthogonalized only if it is dense
            heights = [()]
        targets = row_targets(norms, self.shares, [*chain(*heights)]) if self.match_norms else None
        steps, start = [], 0
        for mean, own_heights in zip(means, heights, strict=True):
            rows = slice(start, start := start + len(mean))
            if mean.shape[1] == 1:
                steps.append(mean)
            elif targets:
                steps.append(match_norms(mean, RowTargets(targets.norms[rows], targets.dense[rows]), own_heights))
            else:
                steps.append(in_blocks(orthogonalized, mean, own_heights))
        return steps


class Reduction(NamedTuple):
    """The result of reducing blocks.

    Attributes:
        steps: the outer steps d, as consecutive vectors of whole blocks.
        statistics: a column for each block, with |m|, |m'|, <m, m'>, <d, m'>, and the norm of each worker's
            pseudo-gradient. m is the workers' mean, and m' that of the previous sync. None if m' is not kept.
    """

    steps: list[Tensor]
    statistics: Tensor | None


class AdamSettings(NamedTuple):
    """The scalars of a step of Adam: ``correction`` is 1 - beta1^t, and ``decay`` the decoupled weight decay."""

    lr: float
    eps: float
    correction: float
    decay: float


class Kernels:
    """The arithmetic of compressed syncs. Each call handles a whole bucket.

    Implementations may round differently, except where all workers must get bit-identical results: in
    :meth:`add_decoded`, in :meth:`preconditioned_step`, and when a :meth:`codec` decodes.
    """

    name = "plain"

    # The papers' compressors ------------------------------------------------------------------------------------------

    def codec(self, compressor: Compressor, segments: Sequence[int], dtype: torch.dtype) -> Codec:
        """Return the encoder and decoder for vectors of these segments."""
        return Codec(compressor, segments, dtype)

    def difference(self, a: Bucket, b: Bucket, out: Tensor) -> Tensor:
        """Overwrite a vector with ``a - b``, and return it."""
        return b.add_to(a.read_into(out), -1)

    def add_difference(self, parameters: Bucket, a: Bucket, b: Bucket, alpha: float) -> None:
        """Add ``alpha * (a - b)`` to the parameters."""
        parameters.add(b.add_to(a.read(), -1), alpha)

    def preconditioned_step(self, parameters: Bucket, x: Tensor, m: Tensor, v: Bucket, adam: AdamSettings) -> None:
        """Set the parameters to Adam's step from ``x`` with the moments ``m`` and ``v``, and to ``x`` where v is 0.

        This overwrites ``x`` and ``m``. It uses no ``alpha``, with which only some processors would round once.
        """
        second = v.read()
        still = second == 0
        step = m.div_(_exact_sqrt(second).add_(adam.eps)).mul_(adam.lr / adam.correction)
        if adam.decay:
            step.add_(torch.mul(x, adam.lr * adam.decay, out=second))
        parameters.write(x.sub_(step.masked_fill_(still, 0)))

    # The blocks of lean -----------------------------------------------------------------------------------------------

    def decodes_in_place(self, wire: OwnerMessages, messages: Tensor) -> bool:
        """Return whether :meth:`encode` and :meth:`add_decoded` need no vector of the bucket's length for this format.

        If they do, the result of an all-reduce is better decoded ahead of the outer step, in the background.
        """
        return False

    def encode(
        self,
        wire: OwnerMessages,
        values: Tensor,
        anchor: Bucket | None,
        share: float,
        residual: Bucket,
        out: Tensor,
        scratch: Tensor | None = None,
        generator: torch.Generator | None = None,
    ) -> None:
        """Add the pseudo-gradient to the residual, and move all that the compressor can send of it into messages.

        Args:
            wire: the format of the messages.
            values: this worker's parameters as a vector, which is only read. Like the buckets, it may be offloaded.
            anchor: the global parameters; None if they have been subtracted from ``values``.
            share: this worker's weight.
            residual: the error-feedback residual.
            out: the bytes of all owners' messages, on the device that computes.
            scratch: a vector like ``values`` on that device, which saves allocating one.
            generator: the source of the compressor's randomness.
        """
        delta = values.to(out.device, copy=True) if scratch is None else scratch.copy_(values)
        if anchor:
            anchor.add_to(delta, -1)
        if share != 1:
            delta.mul_(share)
        wire.encode(residual.add_to(delta), out, generator)
        residual.write(delta)

    def reduce(self, owned: OwnedBlocks, messages: Tensor, rule: RowRule, previous: Tensor | None) -> Reduction:
        """Decode each worker's message for an owner's blocks, and reduce each block to its outer step.

        Args:
            owned: the blocks.
            messages: the messages, as [workers, bytes].
            rule: the reduction of matrices. Vectors take the mean.
            previous: the mean of the previous sync, which is replaced by this one's; None to skip the statistics.
        """
        batches, steps, statistics = owned.batches(messages), [], []
        decoded = owned.wire.decode_batches(messages, [batch.blocks for batch in batches])
        for batch in batches:
            mean, norms = _mean_and_row_norms(batch, next(decoded))  # which frees the workers' values
            step = _outer_steps(batch, mean, norms, rule)
            steps.append(step)
            if previous is not None:
                norms = segment_norms(norms, batch.heights)
                statistics.append(_statistics(mean, norms, step, previous[batch.elements], batch.lengths))
        return Reduction(steps, joined(statistics, 1) if statistics else None)

    def reduce_table(
        self, owned: OwnedBlocks, messages: Tensor, rms: Tensor, shares: Sequence[float], previous: Tensor | None
    ) -> Reduction:
        """Do as :meth:`reduce` with an owner's rows of an embedding table, given the arguments of its rule."""
        deltas = self._decode(owned.wire, messages)
        step = embedding_step(deltas.view(*rms.shape, -1), rms, shares).view(-1)
        if previous is None:
            return Reduction([step], None)
        norms = torch.linalg.vector_norm(deltas, dim=1, keepdim=True)
        return Reduction([step], _statistics(deltas.mean(0), norms, step, previous, owned.wire.lengths))

    def encode_steps(
        self,
        owned: OwnedBlocks,
        steps: Sequence[Tensor],
        gains: np.ndarray | None,
        residual: Tensor,
        out: Tensor,
        generator: torch.Generator | None = None,
    ) -> None:
        """Do as :meth:`encode` with the ``steps`` of a :class:`Reduction`, times each block's gain if there are any."""
        factors = None if gains is None else torch.from_numpy(gains).to(out.device, residual.dtype, non_blocking=True)
        for batch, step in zip(owned.batches(out), steps, strict=True):
            if factors is None:
                residual[batch.elements].add_(step)
            else:
                own = factors[batch.blocks.start : batch.blocks.stop]
                residual[batch.elements].addcmul_(step, repeated(own, batch.lengths))
        owned.wire.encode(residual, out, generator)

    def add_decoded(self, wire: OwnerMessages, messages: Tensor, target: Bucket) -> None:
        """Decode all owners' messages, and add their values to a bucket."""
        target.add(wire.decode(messages, messages.new_empty(wire.starts[-1], dtype=wire.dtype)))

    def merge_progress(
        self, parameters: Bucket, sent: Tensor, anchor: Bucket, keep: float, residual: Bucket, share: float
    ) -> None:
        """Continue from new global parameters, and divide the progress that a worker has made during the overlap.

        Args:
            parameters: the worker's parameters.
            sent: their values at the sync, which may be overwritten.
            anchor: the new global parameters.
            keep: the fraction of the progress that stays in the parameters.
            residual: the error-feedback residual, which takes the rest.
            share: this worker's weight.
        """
        minus_progress = parameters.add_to(sent.to(parameters.tensors[0].device), -1)
        torch._foreach_copy_(parameters.tensors, anchor.tensors)
        parameters.add(minus_progress, -keep)
        if keep < 1:
            residual.add(minus_progress, (keep - 1) * share)

    def _decode(self, wire: OwnerMessages, messages: Tensor) -> Tensor:
        """Decode [workers, bytes] into [workers, elements]."""
        return next(wire.decode_batches(messages, [range(len(wire.lengths))]))


def _exact_sqrt(x: Tensor) -> Tensor:
    """Take correctly rounded roots in place. On a CPU, torch's are one digit off for some numbers."""
    if type(x) is not Tensor or not x.is_cpu:
        return x.sqrt_()
    np.sqrt(x.numpy(), out=x.numpy())
    return x


def _mean_and_row_norms(batch: Batch, deltas: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of a batch's [workers, elements], and the norms of its rows as [workers, rows]."""
    rows = (deltas[:, run.elements].unflatten(1, (-1, run.width)) for run in chain(*batch.stacks))
    return deltas.mean(0), joined([torch.linalg.vector_norm(x, dim=2) for x in rows], 1)


def _outer_steps(batch: Batch, mean: Tensor, norms: Tensor, rule: RowRule) -> Tensor:
    """Return the outer steps of a batch as a vector."""
    heights = [[height for run in runs for height in run.heights] for runs in batch.stacks]
    reduced, steps = rule([_stacked(mean, runs) for runs in batch.stacks], norms, heights), []
    for matrix, runs in zip(reduced, batch.stacks, strict=True):
        pairs = zip(matrix.split_with_sizes([sum(run.heights) for run in runs]), runs, strict=True)
        steps += [x[:, : run.width].flatten() for x, run in pairs]
    return joined(steps)


def _stacked(x: Tensor, runs: Sequence[Run]) -> Tensor:
    """Return the rows of some runs of a vector as one matrix, padded with zeros to the greatest width."""
    width, matrices = max(run.width for run in runs), (x[run.elements].view(-1, run.width) for run in runs)
    return joined([pad(rows, (0, width - rows.shape[1])) if rows.shape[1] < width else rows for rows in matrices])


def _statistics(mean: Tensor, norms: Tensor, step: Tensor, previous: Tensor, lengths: Sequence[int]) -> Tensor:
    """Return the statistics of a :class:`Reduction`, given the workers' norms, and replace ``previous`` by ``mean``."""
    own = segment_norms_and_dots([mean, previous], [(mean, previous), (step, previous)], lengths)
    previous.copy_(mean)
    return torch.cat([own, norms])
