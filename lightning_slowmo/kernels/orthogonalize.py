"""Orthogonalization of matrices, as in Muon: U S V^T becomes U V^T, up to a scale."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import lru_cache

import torch
from torch import Tensor

from lightning_slowmo.compression.rearrangement import Rearrangement

BLOCK_ROWS = 128
"""Largest number of rows that :func:`in_blocks` processes together. The cost per element is proportional to it."""

NEWTON_SCHULZ = (
    (8.318822, -23.68896, 17.36931),
    (4.155678, -2.960925, 0.5432069),
    (4.138529, -2.956466, 0.5438161),
    (4.069144, -2.938752, 0.5464812),
    (3.792017, -2.833584, 0.5492517),
    (2.918129, -2.182869, 0.4755812),
    (2.046572, -1.429735, 0.3933796),
    (1.876386, -1.251539, 0.3751539),
    (1.875, -1.25, 0.375),
)
"""Coefficients of odd quintics; each best approximates 1 on the image of [1e-4, 1] under its predecessors.

The fit ignores the lowest 2.4 % of each interval. Otherwise a quintic would map some large singular values to almost 0,
where TF32's rounding replaces their directions.
"""

SAFETY = 1.01
"""Each quintic but the last is applied to x / SAFETY, as in Polar Express (https://arxiv.org/abs/2505.16932). Rounding
can push a singular value beyond a quintic's interval, from where it would diverge."""


def polar(matrix: Tensor) -> Tensor:
    """Return U V^T for matrices U S V^T with no more rows than columns."""
    gram = (matrix @ matrix.mT).nan_to_num_(0.0, 0.0, 0.0)  # the engine reports a diverged worker; eigh would raise
    squares, u = torch.linalg.eigh(gram)  # S^2 and U, in a fifth of the time of an SVD
    precision = torch.finfo(matrix.dtype)
    s = squares.maximum(precision.eps * squares[..., -1:] + precision.tiny).sqrt()
    return (u / s[..., None, :]) @ u.mT @ matrix


def newton_schulz(matrix: Tensor) -> Tensor:
    """Return U V^T using only matrix products; singular values below 1e-4 of the norm stay below 1."""
    x = matrix.reshape(-1, *matrix.shape[-2:])
    tiny = torch.finfo(matrix.dtype).tiny
    x = x / torch.linalg.vector_norm(x, torch.inf, (1, 2), True).clamp_(min=tiny)  # squares could overflow or vanish
    x /= torch.linalg.vector_norm(x, 2, (1, 2), True).clamp_(min=tiny)
    following, polynomial = torch.empty_like(x), x.new_empty(len(x), x.shape[1], x.shape[1])
    for index, (a, b, c) in enumerate(NEWTON_SCHULZ, 1):
        s, gram = SAFETY if index < len(NEWTON_SCHULZ) else 1.0, x @ x.mT
        # One launch for what each product would copy. The term a x stays out of them, where TF32 would round it.
        torch._foreach_copy_([polynomial, following], [gram, x])
        polynomial.baddbmm_(gram, gram, beta=b / s**3, alpha=c / s**5)
        x, following = following.baddbmm_(polynomial, x, beta=a / s), x
    return x.view_as(matrix)


def orthogonal_factor(matrices: Tensor) -> Tensor:
    """Return U V^T for a batch of matrices."""
    rows, columns = matrices.shape[-2:]
    if rows > columns:
        return orthogonal_factor(matrices.mT).mT
    # This may run inside the forward pass. Elsewhere, leaving an autocast context would clear the cache of all threads.
    device = matrices.device.type
    with torch.autocast(device, enabled=False) if torch.is_autocast_enabled(device) else nullcontext():
        # An eigendecomposition is faster than Newton-Schulz on a CPU, and much slower on a GPU.
        return newton_schulz(matrices) if matrices.is_cuda else polar(matrices)


def orthogonalized(matrices: Tensor) -> Tensor:
    """Return mean(S) U V^T for a batch of matrices. Zero rows and columns stay zero."""
    direction = orthogonal_factor(matrices)
    trace, rank = ((direction * x).sum((-2, -1), keepdim=True) for x in (matrices, direction))
    magnitudes = matrices.abs()
    for dim in (-2, -1):
        direction.mul_(magnitudes.amax(dim, keepdim=True).sign_())
    return direction.mul_(trace / rank.clamp(min=torch.finfo(rank.dtype).tiny))


def in_blocks(function: Callable[[Tensor], Tensor], matrix: Tensor, heights: Sequence[int] = ()) -> Tensor:
    """Apply a batched function to blocks of at most :data:`BLOCK_ROWS` rows, whose sizes differ by at most one.

    Args:
        function: maps [..., rows, columns] to the same shape, and keeps rows of zeros.
        matrix: the rows of one matrix, or of several.
        heights: the number of rows of each matrix. Their blocks are then padded with zeros to one batch.
    """
    if heights:
        count, padding = _padded_batch(tuple(heights), matrix.shape[1])
        results = function(padding.apply(matrix.flatten()).view(count, -1, matrix.shape[1]))
        return padding.undo(results.flatten()).view_as(matrix)
    if len(matrix) <= BLOCK_ROWS:
        return function(matrix)
    sizes = _block_heights(len(matrix))
    if sizes[0] == sizes[-1]:
        return function(matrix.unflatten(0, (len(sizes), -1))).flatten(0, 1)
    batches = matrix.split([size * sizes.count(size) for size in dict.fromkeys(sizes)])
    pairs = zip(batches, dict.fromkeys(sizes), strict=True)
    return torch.cat([function(rows.unflatten(0, (-1, size))).flatten(0, 1) for rows, size in pairs])


def _block_heights(rows: int) -> list[int]:
    count = -(-rows // BLOCK_ROWS)
    height, higher = divmod(rows, count)
    return [height + 1] * higher + [height] * (count - higher)


@lru_cache(maxsize=4096)
def _padded_batch(heights: tuple[int, ...], width: int) -> tuple[int, Rearrangement]:
    """Return the number of blocks of some matrices, and the padding that gives them one height."""
    lengths = [height * width for rows in heights for height in _block_heights(rows)]
    return len(lengths), Rearrangement.padding(lengths, [max(lengths)] * len(lengths))
