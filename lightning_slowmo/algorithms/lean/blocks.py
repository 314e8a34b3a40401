"""Blocks: the ranges of rows that Lean reduces as a whole. They depend only on the shape of the local shard.

An owner decodes every worker's copy of a block, so no block has more than 2**21 elements.

* A convolution's weight is one matrix, with a row per output channel.
* Each of the stacked experts ``[experts, out, in]`` is a matrix with its own blocks, and fragments and buckets end
  between experts. A stack has several matrices, each with several rows, at least 64 columns and at least 16,384
  elements. Smaller experts are treated like a convolution.
* Rows of more than 65,536 elements form blocks of fewer than 32 rows. Rows of more than 2**21 elements are cut, and
  averaged like vectors.
"""

import heapq
from bisect import bisect_left
from collections.abc import Container, Iterator, Sequence
from functools import cache
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, cut_rows
from lightning_slowmo.communication.layout import WHOLE, Slices, local_numel, local_shard, matrix_shape
from lightning_slowmo.kernels.orthogonalize import BLOCK_ROWS

FEWEST_ROWS, MOST_ELEMENTS = 32, 2**16
"""A wide matrix has lower blocks, down to this many rows, so that no owner receives much more than its share."""

FEWEST_ELEMENTS = 2**12
"""Vectors and narrow matrices have higher blocks, up to this size, because each block has a fixed cost."""

LARGEST_BLOCK = 2**21
"""No block has more elements, because its owner decodes every worker's copy of it."""

STACKED_COLUMNS, STACKED_ELEMENTS = 64, 2**14
"""The least width and size of the matrices in a stack. A convolution's kernels are narrower, or smaller."""


class BlockShape(NamedTuple):
    """How a parameter's local shard is read: as a stack of equal matrices, each of which has its own blocks."""

    matrices: int
    rows: int
    width: int


@cache
def block_rows(rows: int, width: int, largest: int = LARGEST_BLOCK) -> tuple[range, ...]:
    """Return the rows of each block of a matrix. Their numbers differ by at most one.

    Example:
        >>> block_rows(192, 64)
        (range(0, 96), range(96, 192))
    """
    height = min(BLOCK_ROWS, max(FEWEST_ROWS, MOST_ELEMENTS // width))
    height = max(height, FEWEST_ELEMENTS // width)
    height = max(1, min(height, largest // width))
    count = -(-rows // height)
    return tuple(range(*bounds) for bounds in pairwise(rows * index // count for index in range(count + 1)))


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


def block_shape(p: Tensor) -> BlockShape:
    """Return the matrices of a parameter: usually one, and for a tensor like [experts, out, in] one per expert."""
    rows, width = matrix_shape(p)
    if _is_stack(p) and 0 < (columns := local_shard(p).shape[-1]) <= LARGEST_BLOCK:
        return BlockShape(rows, width // columns, columns)
    if width > LARGEST_BLOCK:  # each row is cut like a vector
        return BlockShape(rows, width, 1)
    return BlockShape(1, rows, width)


def blocks_of(p: Tensor, rows: slice = WHOLE) -> Sequence[range]:
    """Return the blocks within a range of a parameter's first dimension, as rows of its concatenated matrices."""
    if not local_numel(p):
        return ()
    matrices, height, width = block_shape(p)
    blocks = block_rows(height, width, LARGEST_BLOCK)
    if matrices > 1:
        offsets = range(0, matrices * height, height)[rows]
        return [range(offset + block.start, offset + block.stop) for offset in offsets for block in blocks]
    if rows == WHOLE or _are_within_rows(p):
        return blocks
    first, end = (bisect_left(blocks, row, key=attrgetter("start")) for row in (rows.start, rows.stop))
    return blocks[first:end]


def block_owners(parameters: Sequence[Tensor], workers: int) -> dict[Tensor, dict[int, int]]:
    """Return for each parameter the owners of its blocks, by their first row."""
    blocks = {p: blocks_of(p) for p in parameters}
    sizes: list[int] = []
    for p in parameters:
        width = block_shape(p).width
        sizes += [len(block) * width for block in blocks[p]]
    owners = iter(assign_owners(tuple(sizes), workers))
    return {p: {block.start: next(owners) for block in blocks[p]} for p in parameters}


def snap_to_blocks(fragment: Slices, tables: Container[Tensor] = ()) -> Slices:
    """Return the blocks whose middle row is in a fragment. Embedding tables have no blocks, and keep their rows."""
    snapped = {}
    for p, rows in fragment.items():
        if rows == WHOLE or p in tables or _are_within_rows(p):
            snapped[p] = rows
            continue
        every = blocks_of(p)
        if blocks := [block for block in every if rows.start <= block[len(block) // 2] < rows.stop]:
            snapped[p] = WHOLE if len(blocks) == len(every) else slice(blocks[0].start, blocks[-1].stop)
    return snapped


def cut_between_blocks(bucket: Bucket, most: int) -> Iterator[Bucket]:
    """Cut a bucket of one large tensor into buckets of whole blocks, with about ``most`` elements at most."""
    p, x = bucket.parameters[0], bucket.tensors[0]
    if x.numel() <= most:
        yield bucket
        return
    if _are_within_rows(p):
        yield from cut_rows(bucket, most)
        return
    blocks = blocks_of(p, bucket.slices.get(p, WHOLE))
    count = min(len(blocks), -(-x.numel() // most))
    for first, end in pairwise(len(blocks) * index // count for index in range(count + 1)):
        yield Bucket([p], bucket.group, slices={p: slice(blocks[first].start, blocks[end - 1].stop)})


def _are_within_rows(p: Tensor) -> bool:
    """Return whether each index of the first dimension has its own blocks, so that a cut may follow any of them."""
    return block_shape(p).width != matrix_shape(p)[1]


def _is_stack(p: Tensor) -> bool:
    if p.dim() < 3 or len(p) == 1 or p.shape[-2] == 1:
        return False
    return p.shape[-1] >= STACKED_COLUMNS and p.shape[1:].numel() >= STACKED_ELEMENTS
