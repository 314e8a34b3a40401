"""The sizes in which ``quantized`` all-reduces a model, for its hook and for the cost model. Does not import torch.

A GPU's host needs as long to launch a piece as the GPU needs for the kernels of 20 million elements. So GPUs get few
and large buckets, but for the first, which the link waits for, and the last, which no backward pass hides.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple


class Share(NamedTuple):
    """One of so many ``parts`` of a model, between the ``fewest`` and the ``most`` elements."""

    parts: int
    fewest: int
    most: int

    def of(self, numel: float) -> int:
        """Return the elements for a model of some size."""
        return min(max(int(numel // self.parts), self.fewest), self.most)


PIECE = {"cpu": Share(16, 2**18, 2**21), "cuda": Share(6, 2**23, 2**25)}
"""The most elements of one message to each owner. The plain kernels need temporary memory of three times as many."""

BUCKET = {"cpu": Share(32, 2**15, 2**20), "cuda": Share(10, 2**22, 2**24)}
"""The elements at which DDP closes a bucket. That is less than a piece, since the last tensor exceeds this size."""

SHORT_BUCKET = Share(32, 2**20, 2**22)
"""The elements of a GPU's first bucket, and the most of its last."""

_WORTHWHILE_ON_CPU = Share(8, 0, 2**17)
"""A CPU's buckets grow until their kernels take about as long as their messages and thread switches."""


def bucket_numel(numel: float, device_type: str) -> int:
    """Return the elements at which an ordinary bucket of a model is closed."""
    return max(BUCKET[device_type].of(numel), _WORTHWHILE_ON_CPU.of(numel))


def gpu_bucket_limits(lengths: Sequence[int]) -> list[int]:
    """Return the elements at which each bucket is closed on a GPU, for tensors in the order in which DDP assigns them.

    A tensor that fills a bucket by itself, such as an embedding table, does not hold back those before it. Each limit
    lies in the middle of its bucket's last tensor, since a layer's gradients may arrive in another order.

    Example:
        >>> [round(limit / 1e6) for limit in gpu_bucket_limits([2_000_000] * 20 + [20_000_000])]
        [1, 5, 5, 5, 5, 5, 5, 1, 20]
    """
    left = sum(lengths)
    short, full = SHORT_BUCKET.of(left), bucket_numel(left, "cuda")
    limits: list[int] = []
    filled = 0
    for length, following in pairwise(lengths):
        filled += length
        left -= length
        is_full = filled >= (full if limits else short)
        ends_early = filled >= short and (following >= full or left <= short)
        if (is_full or ends_early) and left > short // 4:  # a tiny rest is not worth a bucket
            limits.append(filled - length // 2)
            filled = 0
    return [*limits, max(filled + left, full)]
