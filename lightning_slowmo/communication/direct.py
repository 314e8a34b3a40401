"""Collectives in which each rank sends directly to every other, so that their round trips do not grow with the ranks.

gloo's own all-gather and all-reduce are rings. Each of their steps costs a round trip on the slowest link, because a
sender waits until the receiver is ready.
"""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch import Tensor

SEGMENT_BYTES = 2**20
"""The largest segment of gloo's ring all-reduce."""


def direct_all_gather(out: Tensor, message: Tensor, group: Any, async_op: bool = False) -> Any:
    """Gather each rank's vector into ``out`` in one round trip; the arguments are those of ``torch.distributed``."""
    return dist.all_to_all_single(out, message.repeat(group.size()), group=group, async_op=async_op)


def ring_chunks(x: Tensor, ranks: int) -> list[int]:
    """Return the number of elements whose sum each rank completes in gloo's ring all-reduce."""
    segments_per_rank = max(2, -(-x.nbytes // (SEGMENT_BYTES * ranks)))
    chunk = segments_per_rank * -(-x.numel() // (segments_per_rank * ranks))
    return [max(0, min(chunk, x.numel() - rank * chunk)) for rank in range(ranks)]


def sum_in_ring_order(rows: Tensor, rank: int) -> Tensor:
    """Sum all ranks' copies of a rank's chunk in the order of gloo's ring, so that both round alike."""
    total = rows[rank - 1].clone()
    for distance in range(2, len(rows) + 1):
        total += rows[rank - distance]
    return total
