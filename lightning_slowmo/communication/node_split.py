"""Collectives between workers of several identical processes, each of which sends a part of every message."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from lightning_slowmo.communication.workers import Workers


class NodeSplit:
    """A view of :class:`Workers` in which each of a node's k processes sends 1/k of a message over the slow link.

    An all-gather within the node joins the parts that arrive. The node thus sends one copy of the message, and every
    algorithm gets the result that a single process would. The message is that of the node's first process: as under
    DDP, buffers may differ between the processes, and so may the rounding of a GPU's kernels. All other attributes are
    those of ``workers``.

    Args:
        workers: the collectives between this process and the corresponding process of every other node.
        node: the process group of this node, whose processes hold the same model.
        check: called before each collective within the node; raises if one of its processes has failed.
        shard_syncs: whether outer loops also divide their computation and their slow state among the processes.
    """

    def __init__(
        self, workers: Workers, node: Any, check: Callable[[], object] = bool, shard_syncs: bool = False
    ) -> None:
        self.between_nodes, self.within_node = workers, Workers(node, timeout=workers.timeout)
        self._check, self.shard_syncs = check, shard_syncs

    def __getattr__(self, name: str) -> Any:
        return getattr(self.between_nodes, name)

    @property
    def shares(self) -> Sequence[float]:
        """See :class:`Workers`."""
        return self.between_nodes.shares

    @shares.setter
    def shares(self, shares: Sequence[float]) -> None:
        self.between_nodes.shares = shares

    def mean(self, x: Tensor) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        wait = self._launch(self.between_nodes.mean, x.view(-1))
        return lambda: x.copy_(wait().view_as(x))

    _average_bucket = Workers._average_bucket  # with this class's mean: that of between_nodes would send it all

    def broadcast(self, x: Tensor, source: int = 0) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        wait = self._launch(partial(self.between_nodes.broadcast, source=source), x.view(-1))
        return lambda: x.copy_(wait().view_as(x))

    def send(
        self, message: Tensor, to: Sequence[int], sources: Sequence[int], *, out: Sequence[Tensor] = ()
    ) -> Callable[[], list[Tensor]]:
        """See :class:`Workers`."""

        def launch(part: Tensor) -> Callable[[], Tensor]:
            received = self.between_nodes.send(part, to, sources)
            return lambda: torch.stack(received() or [part])

        wait = self._launch(launch, message.reshape(-1))
        return lambda: [row.view_as(message).clone() for row in wait()[: len(sources)]]

    def all_to_all(self, messages: Tensor) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        wait = self._launch(self.between_nodes.all_to_all, messages.reshape(len(messages), -1))
        return lambda: wait().view_as(messages)

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        wait = self._launch(self.between_nodes.all_gather, message.reshape(-1))
        return lambda: wait().view(self.between_nodes.size, *message.shape)

    def send_to_owners(self, messages: Tensor, sizes: Sequence[int]) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        parts = torch.cat([self._own_part(x) for x in self._of_first_process(messages).split(list(sizes))])
        wait = self.between_nodes.send_to_owners(parts, [*map(self._width, sizes)])
        return lambda: _joined(self._gather_parts(wait()), sizes[self.between_nodes.rank])

    def gather_from_owners(self, message: Tensor, sizes: Sequence[int]) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        widths = [*map(self._width, sizes)]
        wait = self.between_nodes.gather_from_owners(self._own_part(self._of_first_process(message)), widths)
        return lambda: torch.cat([*map(_joined, self._gather_parts(wait()).split(widths, 1), sizes, strict=True)])

    def gather_from_peers(self, value: Any) -> list[Any]:
        """Gather an object from all processes, so that those of one node draw the same conclusions."""
        return self.between_nodes.gather_objects(value)

    def _launch(self, collective: Callable[[Tensor], Callable[[], Tensor]], x: Tensor) -> Callable[[], Tensor]:
        """Launch a collective on this process's part of the last dimension, and join the parts of its result."""
        length = x.shape[-1]
        if self.between_nodes.size == 1 or not length:
            return collective(x)
        wait = collective(self._own_part(self._of_first_process(x)))
        return lambda: _joined(self._gather_parts(wait()), length)

    def _of_first_process(self, x: Tensor) -> Tensor:
        """Return the first process's message: parts of different messages would not fit together."""
        self._check()
        x = x.contiguous()
        if x.numel():
            flat = x.as_strided([x.numel()], [1])  # a dimension of size 1 may have any stride
            wait = self.within_node.broadcast(flat.view(torch.uint8))
            wait()
        return x

    def _width(self, length: int) -> int:
        return -(-length // self.within_node.size)

    def _own_part(self, x: Tensor) -> Tensor:
        """Return this process's part of the last dimension, padded to the length of the others' parts."""
        width, rank = self._width(x.shape[-1]), self.within_node.rank
        own = x[..., rank * width : (rank + 1) * width]
        return torch.cat([own, own.new_zeros(*own.shape[:-1], width - own.shape[-1])], -1)

    def _gather_parts(self, part: Tensor) -> Tensor:
        """Return the parts of a result that the node's processes have received, stacked."""
        self._check()
        if not part.numel():
            return part[None]
        wait = self.within_node.all_gather(part)
        return wait()


def _joined(parts: Tensor, length: int) -> Tensor:
    """Concatenate stacked parts along their last dimension, and drop the padding."""
    return parts.movedim(0, -2).flatten(-2)[..., :length].contiguous()


def split_over_node(
    workers: Workers, node: Any, check: Callable[[], object] = bool, shard_syncs: bool = False
) -> Workers:
    """Return a :class:`NodeSplit` of the workers, which takes their place."""
    return cast(Workers, NodeSplit(workers, node, check, shard_syncs))
