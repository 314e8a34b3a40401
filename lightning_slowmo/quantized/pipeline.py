"""Overlaps a hook's exchanges within a node with those between nodes, on two streams of a GPU."""

import os
from collections.abc import Callable, Iterator
from functools import cache

import torch

HIGH_PRIORITY = -1
"""The priority with which a stream's kernels start before the backward pass's, as those of FSDP2's streams do."""

OVERLAP_SWITCH = "SLOWMO_NODE_OVERLAP"
"""The environment variable that turns the pipeline off with ``0``, or on with ``1``."""

Stages = Iterator[int]
"""An all-reduce that pauses after its scatter within the node, and after its exchanges between nodes. It then ends with
its gather within the node. At each pause it yields the bytes that it has sent to other nodes since the previous one."""


def allows_overlap() -> bool:
    """Return whether this process lets two communicators be in flight at once. RCCL is reported to hang in that.

    Raises:
        ValueError: if :data:`OVERLAP_SWITCH` has an unknown value.
    """
    choice = os.environ.get(OVERLAP_SWITCH, "")
    if choice not in ("", "0", "1"):
        raise ValueError(f"{OVERLAP_SWITCH} must be '0', '1' or unset, got {choice!r}.")
    return choice == "1" if choice else torch.version.hip is None


@cache
def hook_streams(device: torch.device) -> tuple[torch.cuda.Stream, torch.cuda.Stream]:
    """Return the streams for the node and for the link. All hooks share them, since each has its own memory pool."""
    return torch.cuda.Stream(device, priority=HIGH_PRIORITY), torch.cuda.Stream(device, priority=HIGH_PRIORITY)


class Pipeline:
    """Queues all-reduces so that the link between the nodes does not wait for the exchanges within a node.

    The streams wait for each other at each bar::

        node:  scatter 1 | scatter 2  | gather 1, scatter 3 | gather 2   | gather 3
        link:            | exchange 1 | exchange 2          | exchange 3 |

    Each process group is used on one stream, in an order that does not depend on timing. The allocator reuses a freed
    tensor's memory at once on the stream that allocated it. That is safe here: an all-reduce keeps its messages until
    its gather is queued, and the link's stream allocates nothing between a gather and the next bar.
    """

    def __init__(self, device: torch.device) -> None:
        self._device, (self._node, self._link) = device, hook_streams(device)
        self._ungathered: Stages = iter(())
        self._callbacks: list[Callable[[], None]] = []

    def submit(self, stages: Stages) -> int:
        """Collective: queue an all-reduce after the current stream's work, except for its gather. Return its bytes."""
        self._node.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._node):
            sent = next(stages)
        self._link.wait_stream(self._node)
        self._node.wait_stream(self._link)
        with torch.cuda.stream(self._link):
            sent += next(stages)
        self._gather()
        self._ungathered = stages
        return sent

    def then(self, callback: Callable[[], None]) -> None:
        """Call a function on the node's stream, once the gathers of all submitted all-reduces are queued there."""
        self._callbacks.append(callback)

    def flush(self) -> None:
        """Collective: queue the last gather, instead of leaving it to the next :meth:`submit`."""
        self._node.wait_stream(self._link)
        self._gather()

    def wait(self) -> None:
        """Let the current stream and the node's wait for all that is queued, so that its tensors can be freed."""
        self._node.wait_stream(self._link)
        torch.cuda.current_stream(self._device).wait_stream(self._node)

    def _gather(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        with torch.cuda.stream(self._node):
            next(self._ungathered, None)
            for callback in callbacks:
                callback()
