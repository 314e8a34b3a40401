"""Copies state between two processes of a node for a checkpoint: as tensors, bucket by bucket, in CPU memory.

The messages go over the control group, so they need neither memory on a GPU nor a lane that a transfer may be using.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_slowmo.communication.buckets import LARGEST
from lightning_slowmo.communication.layout import consecutive
from lightning_slowmo.communication.workers import Workers


@dataclass(frozen=True)
class _Placeholder:
    """Stands for a tensor in the structure of a state, which is sent first."""

    shape: tuple[int, ...]
    dim_order: tuple[int, ...]  # fused optimizers need their state in the memory format of the parameters
    dtype: torch.dtype

    def allocate(self) -> Tensor:
        return torch.empty_permuted(self.shape, self.dim_order, dtype=self.dtype, device="cpu")


def request_state(workers: Workers, source: int, query: Any) -> Any:
    """Return the reply of the node's process ``source``, which calls :func:`serve_state`, on the CPU."""
    peer = dist.get_global_rank(workers.node, source)
    with workers.detecting_loss():
        dist.send_object_list([query], peer, workers.control)
        state = tree_map_only(_Placeholder, _Placeholder.allocate, _receive_object(workers, peer))
        for bucket in _buckets(state):
            message = bucket[0].new_empty(sum(t.numel() for t in bucket))
            dist.recv(message.view(torch.uint8), peer, workers.control)
            for t, piece in zip(bucket, message.split([t.numel() for t in bucket]), strict=True):
                t.copy_(piece.view(t.shape))
    return state


def serve_state(workers: Workers, target: int, reply: Callable[[Any], Any]) -> None:
    """Send ``reply(query)``, nested containers of tensors and plain values, to the node's process ``target``."""
    peer = dist.get_global_rank(workers.node, target)
    with workers.detecting_loss():
        state = reply(_receive_object(workers, peer))
        structure = tree_map_only(Tensor, lambda t: _Placeholder(tuple(t.shape), t.dim_order(), t.dtype), state)
        dist.send_object_list([structure], peer, workers.control)
        for bucket in _buckets(state):
            message = torch.cat([t.detach().cpu().reshape(-1) for t in bucket])
            dist.send(message.view(torch.uint8), peer, workers.control)


def _receive_object(workers: Workers, peer: int) -> Any:
    objects = [None]
    dist.recv_object_list(objects, peer, workers.control)
    return objects[0]


def _buckets(state: Any) -> Iterator[Sequence[Tensor]]:
    """Group a state's tensors by dtype and size alone: their devices differ between sender and receiver."""
    tensors = (leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor) and leaf.numel())
    for _, group in groupby(tensors, key=lambda t: t.dtype):
        alike = [*group]
        yield from (alike[run.start : run.stop] for run in consecutive([t.numel() for t in alike], LARGEST))
