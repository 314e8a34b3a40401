"""Reductions that replace the mean of the workers' pseudo-gradients for matrices and embedding tables.

The owner of a chunk applies them between the reduce-scatter and the all-gather, when it holds every worker's
pseudo-gradient for its rows. ``deltas`` is [workers, rows, columns], and each worker's entry is already multiplied by
its weight. ``shares`` are these weights, with a mean of 1, or empty if they are equal. A GPU reduces the rows of
several matrices at once; ``heights`` then has the number of rows of each.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import on_device, repeated, segment_norms
from lightning_slowmo.kernels.orthogonalize import in_blocks, orthogonal_factor, orthogonalized

DENSE = 0.8
"""A matrix is orthogonalized if its average row is updated by more than this fraction of the workers."""


def orthogonalized_mean(deltas: Tensor, shares: Sequence[float] = (), heights: Sequence[int] = ()) -> Tensor:
    """Return the mean, orthogonalized block by block."""
    return in_blocks(orthogonalized, deltas.mean(0), heights)


def _target_norms(norms: Tensor, total: Tensor, shares: Sequence[float]) -> Tensor:
    """Return each row's norm-weighted mean of the workers' norms, given their sum.

    A worker that has not updated a row has the norm 0, and so no weight.
    """
    squares = norms.square()
    for index, share in enumerate(shares):
        squares[index].div_(share or 1.0)
    return squares.sum(0) / total.clamp(min=torch.finfo(norms.dtype).tiny)


class RowTargets(NamedTuple):
    """The norm to which each row is rescaled, and whether its matrix is dense; without heights, one answer for all."""

    norms: Tensor
    dense: Tensor


def row_targets(norms: Tensor, shares: Sequence[float] = (), heights: Sequence[int] = ()) -> RowTargets:
    """Return the targets of some rows, given each worker's norm of each row."""
    total = norms.sum(0)
    target = _target_norms(norms, total, shares)
    contributors = total / target.clamp(min=torch.finfo(norms.dtype).tiny)  # the effective number of workers
    if not heights:
        return RowTargets(target, (contributors.mean() > DENSE * len(norms))[None])
    least = on_device(tuple(heights), norms.device, norms.dtype) * (DENSE * len(norms))
    return RowTargets(target, repeated(segment_norms(contributors, heights, 1) > least, heights))


def norm_matched_mean(deltas: Tensor, shares: Sequence[float] = (), heights: Sequence[int] = ()) -> Tensor:
    """Return :func:`match_norms` of the workers' mean."""
    targets = row_targets(torch.linalg.vector_norm(deltas, dim=-1), shares, heights)
    return match_norms(deltas.mean(0), targets, heights)


def match_norms(mean: Tensor, targets: RowTargets, heights: Sequence[int] = ()) -> Tensor:
    """Return the mean, orthogonalized if it is dense, with each row rescaled to the workers' norms for that row."""
    if heights:  # select on the device, so that the host does not wait for it
        direction = torch.where(targets.dense[:, None], in_blocks(orthogonal_factor, mean, heights), mean)
    else:
        direction = in_blocks(orthogonal_factor, mean) if targets.dense else mean.clone()
    scale = (targets.norms / torch.linalg.vector_norm(direction, dim=-1)).nan_to_num_(0.0, 0.0)  # 0 for a row of zeros
    moved = torch.ne(mean, 0, out=torch.empty_like(mean))  # padding and masked weights stay unchanged
    return direction.mul_(scale[:, None]).mul_(moved)


def embedding_step(deltas: Tensor, rms: Tensor, shares: Sequence[float] = ()) -> Tensor:
    """Return DDP's update of an embedding table under an optimizer that divides by the root of a second moment.

    Each worker has normalized a row by its own second moment v_i. DDP's gradient is the mean of n workers' gradients,
    which are nearly independent for a rare row, so its second moment is mean(v) / n. This replaces the first
    normalization by the second. The result is capped at the workers' norm, which a frequent row reaches.

    Args:
        deltas: the weighted pseudo-gradients.
        rms: the root of each worker's second moment, averaged over each row, as [workers, rows].
        shares: the workers' weights.
    """
    tiny = torch.finfo(deltas.dtype).tiny
    weighted = torch.stack([row * share for row, share in zip(rms, shares, strict=True)]) if shares else rms
    ddp_rms = torch.linalg.vector_norm(weighted, dim=0) / len(deltas)
    step = (deltas * (rms / ddp_rms.clamp(min=tiny))[..., None]).mean(0)
    workers_norms = torch.linalg.vector_norm(deltas, dim=-1)
    limit = _target_norms(workers_norms, workers_norms.sum(0), shares)
    norms = torch.linalg.vector_norm(step, dim=-1)
    return step.mul_(torch.where(norms > limit, limit / norms, 1)[:, None])
