"""Blocks: the ranges of rows that Lean reduces as a whole. They depend only on the shape of the local shard."""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterator, Sequence
from functools import cache
from itertools import pairwise

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, precise
from lightning_slowmo.communication.layout import WHOLE, Slices, local_numel, matrix_shape
from lightning_slowmo.runtime.orthogonalize import BLOCK_ROWS

FEWEST_ROWS, MOST_ELEMENTS = 32, 2**16
"""A wide matrix has lower blocks, down to this many rows, so that no owner receives much more than its share."""

FEWEST_ELEMENTS = 2**12
"""Vectors and narrow matrices have higher blocks, up to this size, because each block has a fixed cost."""


@cache
def block_rows(rows: int, width: int) -> tuple[range, ...]:
    """Return the rows of each block of a matrix. Their numbers differ by at most one.

    Example:
        >>> block_rows(192, 64)
        (range(0, 96), range(96, 192))
    """
    height = min(BLOCK_ROWS, max(FEWEST_ROWS, MOST_ELEMENTS // width))
    height = max(height, FEWEST_ELEMENTS // width)
    count = -(-rows // height)
    return tuple(range(*bounds) for bounds in pairwise(rows * index // count for index in range(count + 1)))


def blocks_of(p: Tensor, rows: slice = WHOLE) -> Sequence[range]:
    """Return the blocks of a parameter, or those within some of its rows."""
    if not local_numel(p):
        return ()
    blocks = block_rows(*matrix_shape(p))
    return blocks if rows == WHOLE else [block for block in blocks if rows.start <= block.start < rows.stop]


@cache
def assign_owners(sizes: tuple[int, ...], workers: int) -> tuple[int, ...]:
    """Give each block, largest first, to the worker that has the fewest elements.

    Blocks of one size go round the workers in the model's order, so each fragment is spread over them, too.

    Example:
        >>> assign_owners((4, 4, 1, 9), 2)
        (1, 1, 1, 0)
    """
    loads = [(0, rank) for rank in range(workers)]
    owners = [0] * len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        load, owners[index] = loads[0]
        heapq.heapreplace(loads, (load + sizes[index], owners[index]))
    return tuple(owners)


def block_owners(parameters: Sequence[Tensor], workers: int) -> dict[Tensor, dict[int, int]]:
    """Return for each parameter the owners of its blocks, by their first row."""
    sizes = tuple(len(block) * matrix_shape(p)[1] for p in parameters for block in blocks_of(p))
    owners = iter(assign_owners(sizes, workers))
    return {p: {block.start: next(owners) for block in blocks_of(p)} for p in parameters}


def snap_to_blocks(fragment: Slices, tables: Container[Tensor] = ()) -> Slices:
    """Return the blocks whose middle row is in a fragment. Embedding tables have no blocks, and keep their rows."""
    snapped = {}
    for p, rows in fragment.items():
        if rows == WHOLE or p in tables:
            snapped[p] = rows
        elif blocks := [block for block in blocks_of(p) if rows.start <= block[len(block) // 2] < rows.stop]:
            snapped[p] = WHOLE if len(blocks) == len(blocks_of(p)) else slice(blocks[0].start, blocks[-1].stop)
    return snapped


def cut_between_blocks(bucket: Bucket, most: int) -> Iterator[Bucket]:
    """Cut a bucket of one large tensor into buckets of whole blocks, with about ``most`` elements at most."""
    p, x = bucket.parameters[0], bucket.tensors[0]
    if x.numel() <= most or x.dtype != precise(x.dtype):  # half precision keeps one mean per tensor
        yield bucket
        return
    blocks = blocks_of(p, bucket.slices.get(p, WHOLE))
    count = min(len(blocks), -(-x.numel() // most))
    for first, end in pairwise(len(blocks) * index // count for index in range(count + 1)):
        yield Bucket([p], bucket.group, slices={p: slice(blocks[first].start, blocks[end - 1].stop)})
