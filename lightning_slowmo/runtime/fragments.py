"""The fragment schedule of an outer loop: how many there are, which rows each has, and whose turn it is."""

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import or_

from torch import Tensor

from lightning_slowmo.communication.layout import WHOLE, Slices, local_numel, matrix_shape
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.schedules import Schedule, shortest

VECTOR_UNIT = 512
"""Vectors are cut only at multiples of this length, so biases and normalization weights usually stay whole."""


def count_at(periods: Schedule, runtime: Runtime) -> int:
    """Return the number of fragments in a runtime's stage: its period over the interval between two all-reduces."""
    period = periods.period(runtime.steps, max(runtime.rates, default=0.0), runtime.epoch)
    return max(1, period // shortest(runtime.sync_every))


def turn(index: int, previous_count: int, count: int, by_rows: bool) -> int:
    """Return the fragment that is sent next. If their number has changed, ranges of rows continue at the same place.

    Example:
        >>> turn(2, 3, 6, by_rows=True), turn(2, 3, 6, by_rows=False)
        (4, 2)
    """
    if by_rows:
        index = index * count // previous_count
    return index % count


def of_rows(shards: Iterable[Sequence[Tensor]], count: int) -> list[Slices]:
    """Return equal ranges of rows, of each of which every process of a node has an equal share."""
    shares = zip(*(equal_slices(shard, count) for shard in shards), strict=True)
    return [reduce(or_, fragment) for fragment in shares]


def equal_slices(parameters: Sequence[Tensor], count: int) -> list[Slices]:
    """Cut the parameters between rows into ``count`` consecutive fragments of about equal size.

    The cuts follow from the global shapes, and a shard is cut at the same fractions of its rows. So a tensor that is
    replicated within a worker is in the same fragments on all of its processes, even if other shards are uneven.

    Example:
        >>> import torch
        >>> [[*fragment.values()] for fragment in equal_slices([torch.ones(9, 2), torch.ones(2)], 2)]
        [[slice(0, 5, None)], [slice(5, 9, None), slice(None, None, None)]]
    """
    fragments: list[Slices] = [{} for _ in range(count)]
    total, start = sum(p.numel() for p in parameters), 0
    for p in (p for p in parameters if p.numel()):
        rows = len(p) if p.dim() else 1
        step = 1 if p.dim() > 1 else min(rows, VECTOR_UNIT)
        unit, first = step * p.numel() // rows, 0
        local_rows = matrix_shape(p)[0] if local_numel(p) else 0
        for index, fragment in enumerate(fragments):
            cut = rows if index == count - 1 else step * round((total * (index + 1) / count - start) / unit)
            if (end := min(cut, rows) * local_rows // rows) > first:
                fragment[p], first = WHOLE if end - first == local_rows else slice(first, end), end
        start += p.numel()
    return fragments


def whole_tensors(parameters: Sequence[Tensor], count: int) -> list[Slices]:
    """Distribute whole parameters over ``count`` fragments, which have similar sizes and mix all model depths."""
    sizes, chosen = [0] * count, {}
    for p in sorted(parameters, key=lambda p: -p.numel()):
        chosen[p] = sizes.index(min(sizes))
        sizes[chosen[p]] += p.numel()
    return [{p: WHOLE for p in parameters if chosen[p] == index} for index in range(count)]
