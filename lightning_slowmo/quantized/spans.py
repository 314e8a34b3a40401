"""Divides a gradient into the spans that are sent in tiles, in groups and exactly, and a bucket's spans into pieces."""

from collections.abc import Iterator, Sequence

from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.quantized.advice import is_matrix
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.piece import Span

WIDEST = 2**15
"""The most columns of a span. Pieces are cut between its bands of 64 rows, so a band must not exceed a piece."""


def groups_of(p: Tensor) -> int:
    """Return the whole groups of a matrix, or 0 for a vector, whatever dimensions of size 1 it has."""
    return local_tensor(p).numel() // GROUP if is_matrix(p) else 0


def spans_of(p: Tensor, start: int, group: int, tiled: bool) -> Iterator[Span]:
    """Yield a gradient's whole tiles and the edge to their right if it is ``tiled``, its other groups, and the rest.

    Args:
        p: the parameter.
        start: the position of its gradient in the bucket.
        group: the index of its first group in the model.
        tiled: whether whole tiles are sent as such.

    Example:
        >>> import torch
        >>> for span in spans_of(torch.empty(65, 130), 0, 0, tiled=True):
        ...     print(span)
        Span(start=0, length=8192, group=0, width=128, stride=130)
        Span(start=128, length=128, group=128, width=2, stride=130)
        Span(start=8320, length=128, group=130, width=0, stride=0)
        Span(start=8448, length=2, group=None, width=0, stride=0)
    """
    length, grouped, done = local_tensor(p).numel(), GROUP * groups_of(p), 0
    if tiled and grouped and (columns := _columns(local_tensor(p))) >= GROUP:
        rows, in_tiles = length // columns // GROUP * GROUP, columns // GROUP * GROUP
        lefts = [*range(0, in_tiles, WIDEST), in_tiles]
        for left, right in zip(lefts, [*lefts[1:], columns], strict=True):
            yield Span(start + left, rows * (right - left), group + rows * left // GROUP, right - left, columns)
        done = rows * columns
    yield Span(start + done, grouped - done, group + done // GROUP)
    yield Span(start + grouped, length - grouped, None)


def _columns(x: Tensor) -> int:
    """Return the length of a row: that of the fewest innermost dimensions in memory that have 64 elements."""
    columns = 1
    for dim in sorted(range(x.dim()), key=x.stride):
        if columns < GROUP:
            columns *= x.shape[dim]
    return columns


def cut(spans: Sequence[Span], most: int) -> Iterator[list[Span]]:
    """Cut a bucket between groups or bands, into the fewest pieces of nearly equal sizes up to about ``most`` elements.

    DDP does not cut a large tensor, and puts the whole model into one bucket in the first step.

    Example:
        >>> [[span[:3] for span in piece] for piece in cut([Span(0, 4, None), Span(4, 512, 7)], 300)]
        [[(0, 4, None), (4, 256, 7)], [(260, 256, 11)]]
    """
    total = sum(span.length for span in spans)
    size = room = total / max(1, -(-total // most))
    piece: list[Span] = []
    for start, length, group, width, stride in spans:
        unit = GROUP * (width or 1)
        while length:
            taken = min(length, unit * int(-(-room // unit)))
            piece.append(Span(start, taken, group, width, stride))
            start, length, room = start + (taken // width * stride if width else taken), length - taken, room - taken
            group = None if group is None else group + taken // GROUP
            if room <= 0:
                yield piece
                piece, room = [], size
    if piece:
        yield piece
