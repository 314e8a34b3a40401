"""Orthogonalization of matrices, as in Muon: U S V^T becomes U V^T, up to a scale."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

BLOCK_ROWS = 128
"""Largest number of rows that :func:`in_blocks` processes together. The cost per element is proportional to it."""

NEWTON_SCHULZ = (
    (8.509885, -25.2643, 18.75357),
    (4.249573, -3.154976, 0.5858848),
    (4.225122, -3.138044, 0.5839535),
    (4.124839, -3.068332, 0.576003),
    (3.75801, -2.809274, 0.5464842),
    (2.856178, -2.134056, 0.4701108),
    (2.0206, -1.403721, 0.3906739),
    (1.875875, -1.250972, 0.3750972),
    (1.875, -1.25, 0.375),
)
"""Coefficients of odd quintics; each best approximates 1 on the image of [1e-4, 1] under its predecessors."""


def polar(matrix: Tensor) -> Tensor:
    """Return U V^T for matrices U S V^T with no more rows than columns."""
    squares, u = torch.linalg.eigh(matrix @ matrix.mT)  # S^2 and U, in a fifth of the time of an SVD
    precision = torch.finfo(matrix.dtype)
    s = squares.maximum(precision.eps * squares[..., -1:] + precision.tiny).sqrt()
    return (u / s[..., None, :]) @ u.mT @ matrix


def newton_schulz(matrix: Tensor) -> Tensor:
    """Return U V^T using only matrix products; singular values below 1e-4 of the norm stay below 1."""
    x = matrix.reshape(-1, *matrix.shape[-2:])
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=torch.finfo(matrix.dtype).tiny)
    for a, b, c in NEWTON_SCHULZ:
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.view_as(matrix)


def orthogonal_factor(matrices: Tensor) -> Tensor:
    """Return U V^T for a batch of matrices."""
    rows, columns = matrices.shape[-2:]
    if rows > columns:
        return orthogonal_factor(matrices.mT).mT
    # An eigendecomposition is faster than Newton-Schulz on a CPU, and much slower on a GPU.
    with torch.autocast(matrices.device.type, enabled=False):  # this may run inside the forward pass
        return newton_schulz(matrices) if matrices.is_cuda else polar(matrices)


def orthogonalized(matrices: Tensor) -> Tensor:
    """Return mean(S) U V^T for a batch of matrices. Zero rows and columns stay zero."""
    direction = orthogonal_factor(matrices)
    trace, rank = ((direction * x).sum((-2, -1), keepdim=True) for x in (matrices, direction))
    magnitudes = matrices.abs()
    for dim in (-2, -1):
        direction.mul_(magnitudes.amax(dim, keepdim=True).sign_())
    return direction.mul_(trace / rank.clamp(min=torch.finfo(rank.dtype).tiny))


def in_blocks(function: Callable[[Tensor], Tensor], matrix: Tensor) -> Tensor:
    """Apply a batched function to blocks of at most :data:`BLOCK_ROWS` rows, whose sizes differ by at most one."""
    count = -(-len(matrix) // BLOCK_ROWS)
    length, longer = divmod(len(matrix), count)
    batches = zip(
        matrix.split([longer * (length + 1), (count - longer) * length]), (longer, count - longer), strict=True
    )
    results = [function(rows.unflatten(0, (blocks, -1))).flatten(0, 1) for rows, blocks in batches if blocks]
    return torch.cat(results) if longer else results[0]
