"""Collectives in which each rank sends directly to every other, so that their round trips do not grow with the ranks.

gloo's own all-gather and all-reduce are rings. Each of their steps costs a round trip on the slowest link, because a
sender waits until the receiver is ready.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.communication.transfer import on_background_thread

RING_BYTES = 2 * 2**20
"""The two segments that gloo's ring all-reduce keeps in flight. With less per rank, it mostly waits for round trips."""


def all_to_all(
    out: Tensor,
    messages: Tensor,
    group: Any,
    async_op: bool = False,
    sent: Sequence[int] = (),
    received: Sequence[int] = (),
) -> Any:
    """Exchange parts of the lengths ``sent`` and ``received``, or equal ones; return the work, or a list of works."""
    if on_background_thread() and async_op and messages.is_cpu:
        incoming = out.split(list(received)) if received else out.tensor_split(group.size())
        outgoing = messages.split(list(sent)) if sent else messages.tensor_split(group.size())
        return receive_and_send(incoming, outgoing, group)
    splits = {"output_split_sizes": list(received), "input_split_sizes": list(sent)}
    return dist.all_to_all_single(out, messages, group=group, async_op=async_op, **splits)


def receive_and_send(incoming: Sequence[Tensor], outgoing: Sequence[Tensor], group: Any, tag: int = 0) -> list[Any]:
    """Launch an all-to-all over gloo that uses both directions of each connection at once.

    gloo's own all-to-all sends first. The later of two ranks then reports that it is ready to receive only behind its
    data, so the two directions take turns, and the exchange takes up to twice as long.
    """
    rank, size = group.rank(), group.size()
    peers = [(rank + distance) % size for distance in range(1, size)]
    works = [group.recv([incoming[peer]], peer, tag) for peer in peers if incoming[peer].numel()]
    works += [group.send([outgoing[peer]], peer, tag) for peer in peers if outgoing[peer].numel()]
    incoming[rank].copy_(outgoing[rank])
    return works


def direct_all_gather(out: Tensor, message: Tensor, group: Any, async_op: bool = False) -> Any:
    """Gather each rank's vector into ``out`` in one round trip; the arguments are those of ``torch.distributed``."""
    return all_to_all(out, torch.cat([message] * group.size()), group, async_op)


def ring_chunks(x: Tensor, ranks: int) -> list[int]:
    """Return the elements whose sum each rank completes in gloo's ring all-reduce of up to ``RING_BYTES`` per rank."""
    chunk = 2 * -(-x.numel() // (2 * ranks))
    return [max(0, min(chunk, x.numel() - rank * chunk)) for rank in range(ranks)]


def sum_in_ring_order(rows: Tensor, rank: int) -> Tensor:
    """Sum all ranks' copies of a rank's chunk in the order of gloo's ring, so that both round alike."""
    total = rows[rank - 1].clone()
    for distance in range(2, len(rows) + 1):
        total += rows[rank - distance]
    return total
