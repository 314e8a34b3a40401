"""The messages of gossip: copies of buckets that go to a few peers, in vectors that are reused from round to round."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.transfer import Transfer
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.vector_pool import VectorPool


class PeerExchange:
    """Sends and receives one runtime's messages.

    On a CPU, a new vector costs more in page faults than the mixing. A GPU's allocator reuses memory by itself.
    """

    def __init__(self) -> None:
        self._pool = VectorPool()
        self._lent: dict[int, Tensor] = {}  # the vectors in use, by address
        self._leaving: list[tuple[Transfer, Tensor]] = []  # the messages that a peer may not have received yet

    def message(self, bucket: Bucket) -> Tensor:
        """Return a copy of a bucket of float32 or float64 values, for :meth:`launch`."""
        if not bucket.tensors[0].is_cpu:
            return bucket.read()
        return bucket.read_into(self._take(sum(bucket.sizes), bucket.tensors[0].dtype))

    def launch(
        self, workers: Workers, message: Tensor, to: Sequence[int], sources: Mapping[int, float]
    ) -> Callable[[], Tensor]:
        """Collective: send a message, and return a function that waits for the weighted mean of those received.

        A diverged peer's message is replaced by this worker's own. In the background, the result does not wait until
        the peers have received ``message``: a straggler then holds up only the workers that it sends to.

        Args:
            workers: the workers that train together.
            message: the result of :meth:`message`.
            to: the workers that receive it.
            sources: the positive weight of each worker that sends to this one. Without any, the mean is ``message``.
        """
        buffers = [self._take(len(message), message.dtype) for _ in sources] if message.is_cpu else []
        transfer = workers._open_transfer() if sources else None
        if transfer:
            transfer.detaches_sends = True
        wait = workers.send(message, to, [*sources], out=buffers)

        def weighted_mean() -> Tensor:
            mean, *others = [_finite_or(x, message) for x in wait()] or [message]
            total, *weights = sources.values() or [1.0]
            for other, weight in zip(others, weights, strict=True):
                total += weight
                mean.lerp_(other, weight / total)
            if transfer and message.is_cpu:
                self._leaving.append((transfer, message))
            for x in buffers if transfer else (message, *buffers):
                if x is not mean:
                    self.recycle(x)
            return mean

        return cache(weighted_mean)

    def recycle(self, x: Tensor) -> None:
        """Let later messages reuse a vector, if it is one of this object's."""
        if (vector := self._lent.pop(x.data_ptr(), None)) is not None:
            self._pool.recycle(vector)

    def release(self) -> None:
        """Free the vectors that are not in use."""
        self._pool.release()
        while self._leaving:  # a send in flight keeps its own reference
            self._lent.pop(self._leaving.pop()[1].data_ptr(), None)

    def _take(self, numel: int, dtype: torch.dtype) -> Tensor:
        while self._leaving and self._leaving[0][0].sent:
            self.recycle(self._leaving.pop(0)[1])
        vector = self._pool.take(numel, dtype, torch.device("cpu"))
        self._lent[vector.data_ptr()] = vector
        return vector


def _finite_or(x: Tensor, other: Tensor) -> Tensor:
    """Return ``x``, overwritten with ``other`` unless all its elements are finite. This does not wait for a GPU."""
    finite = x.sum().isfinite()
    if x.is_cpu:
        return x if finite else x.copy_(other)
    return torch.where(finite, x, other, out=x)
