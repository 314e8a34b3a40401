"""Makes this process the first of several workers, whose peers are its mirror images.

The peers are a backend of ``torch.distributed``, so DDP and this package run unchanged above it. Each collective
returns what it would if all ranks had this one's tensors, once its bytes have passed a :class:`Link`.

Patches the two places in which the ranks must differ: they name their nodes, and they own parts of unequal lengths.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.gpu.link import Link
from lightning_slowmo import Workers
from lightning_slowmo.communication import direct
from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.communication.scheduling import LANES
from lightning_slowmo.quantized import bucket_all_reduce, hook_transport

BACKEND = "mirror"


class MirrorGroup(dist.ProcessGroup):
    """A process group of this process and its mirror images. Each collective sends as many bytes as a ring does."""

    def __init__(self, size: int, link: Link) -> None:
        super().__init__(0, size)
        self.link = link
        self._size = size

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name  # torch would keep it in a backend of C++

    def getBackendName(self) -> str:
        return BACKEND

    def allreduce(self, tensors: Sequence[Tensor], options: Any) -> dist.Work:
        (x,) = tensors

        def deliver() -> None:
            if options.reduceOp == dist.ReduceOp.SUM:  # a mean or a maximum of equal values is that value
                x.mul_(self._size)

        return self.link.carry(all_reduce_bytes(x.nbytes, self._size), deliver, x)

    def broadcast(self, tensors: Sequence[Tensor], options: Any) -> dist.Work:
        (x,) = tensors
        return self.link.carry(x.nbytes, lambda: None, x)

    def barrier(self, opts: Any = None) -> dist.Work:
        return self.link.carry(0, lambda: None, torch.empty(0))

    def allgather(self, outputs: Sequence[Sequence[Tensor]], tensors: Sequence[Tensor], options: Any) -> dist.Work:
        (rows,), (x,) = outputs, tensors
        return self.link.carry(x.nbytes * (self._size - 1), lambda: [row.copy_(x) for row in rows], x)

    def all_gather_single(self, out: Tensor, x: Tensor, options: Any) -> dist.Work:
        return self.link.carry(x.nbytes * (self._size - 1), lambda: self._repeat(x, out), out)

    def all_to_all_single(
        self, out: Tensor, x: Tensor, received: Sequence[int], sent: Sequence[int], options: Any
    ) -> dist.Work:
        if received or sent:
            return self.exchange(self._parts(out, received), self._parts(x, sent))
        own = x[: len(x) // self._size]
        return self.link.carry(x.nbytes - own.nbytes, lambda: self._repeat(own, out), out)

    def exchange(self, incoming: Sequence[Tensor], outgoing: Sequence[Tensor]) -> dist.Work:
        """Exchange parts of any lengths. If those that arrive have unequal ones, the peers' are zeros."""
        mirrored = len(incoming) if len({part.shape for part in incoming}) == 1 else 1

        def deliver() -> None:
            for part in incoming[:mirrored]:
                part.copy_(outgoing[0])
            for part in incoming[mirrored:]:
                part.zero_()

        size = max(sum(part.nbytes for part in parts[1:]) for parts in (incoming, outgoing))
        return self.link.carry(size, deliver, incoming[0])

    def _parts(self, x: Tensor, lengths: Sequence[int]) -> Sequence[Tensor]:
        return x.split(list(lengths)) if lengths else x.tensor_split(self._size)

    def _repeat(self, x: Tensor, out: Tensor) -> None:
        out.view(self._size, -1).copy_(x.reshape(1, -1))


@contextmanager
def mirrored_peers(size: int, link: Link) -> Iterator[None]:
    """In this context, ``torch.distributed`` has ``size`` ranks, each of them a node, and all its groups use a link."""

    def new_group(store: dist.Store, rank: int, size: int, timeout: Any) -> MirrorGroup:
        return MirrorGroup(size, link)

    def receive_and_send(incoming: Sequence[Tensor], outgoing: Sequence[Tensor], group: Any, tag: int = 0) -> list[Any]:
        return [group.exchange(incoming, outgoing)]

    dist.Backend.register_backend(BACKEND, new_group, devices=["cpu", "cuda"])
    dist.init_process_group(BACKEND, rank=0, world_size=size, store=dist.HashStore())
    try:
        with (
            patch.object(bucket_all_reduce, "_find_workers", lambda *_: [[rank] for rank in range(size)]),
            patch.object(direct, "receive_and_send", receive_and_send),
            patch.object(hook_transport, "receive_and_send", receive_and_send),
        ):
            yield
    finally:
        dist.destroy_process_group()


def mirrored_workers(device: torch.device) -> Workers:
    """Return the workers of local steps, with the groups that :meth:`Workers.from_world` would give them."""
    control = dist.new_group()
    control.link = Link(torch.device("cpu"))  # its few bytes do not queue behind a transfer, as TCP shares a link
    workers = Workers(dist.new_group(), control)
    workers.over_nccl = device.type == "cuda"
    workers.lanes = [{workers.group: dist.new_group()} for _ in range(LANES)]
    return workers
