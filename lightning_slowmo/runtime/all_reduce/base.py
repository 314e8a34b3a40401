"""The interface between an outer loop and its all-reduce, and the exact all-reduce."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, precise
from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.communication.layout import Slices
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.offload import at_rest
from lightning_slowmo.runtime.pending_sync import InFlight
lazy from lightning_slowmo.runtime.outer_loop import OuterLoop

Average = Callable[["OuterLoop", Bucket, Tensor], Callable[[], Tensor]]
"""Launches the all-reduce of a bucket, given its local values, and returns a function that waits for the average."""


class FragmentMean[Loop: "OuterLoop"](ABC):
    """The all-reduce of the rows that a sync sends. All workers get bit-identical results."""

    @property
    def weighted(self) -> bool:
        """Whether the workers count by :attr:`Workers.shares`."""
        return True

    @property
    def separable(self) -> bool:
        """Whether each tensor is treated by itself, so that the processes of a node may divide the tensors."""
        return False

    @property
    def yields_mean(self) -> bool:
        """Whether the result is the workers' mean, apart from compression, so that a validation may use it."""
        return True

    @abstractmethod
    def launch(self, loop: Loop, slices: Slices) -> Iterator[InFlight]:
        """Collective: launch the all-reduces of some rows as the result is iterated, and yield one per bucket."""

    @abstractmethod
    def fragment_bytes(self, loop: Loop, slices: Slices) -> int:
        """Return the bytes that a worker sends for some rows. Only a :attr:`separable` all-reduce is asked."""

    def release(self) -> None:
        """Drop all views and buffers that are kept between syncs."""


class BucketMean(FragmentMean["OuterLoop"]):
    """An all-reduce that treats one bucket after another. It is an :data:`Average`."""

    @abstractmethod
    def __call__(self, runtime: OuterLoop, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """Launch the all-reduce of ``y``, this worker's values of a bucket, which may be overwritten."""

    def launch(self, loop: OuterLoop, slices: Slices) -> Iterator[InFlight]:
        """See :class:`FragmentMean`."""
        for bucket in loop._buckets(slices):
            yield self._launch_bucket(loop, bucket)

    def fragment_bytes(self, loop: OuterLoop, slices: Slices) -> int:
        """See :class:`FragmentMean`."""
        return sum(self.bytes_sent(loop, bucket) for bucket in loop._buckets(slices))

    def bytes_sent(self, runtime: OuterLoop, bucket: Bucket) -> int:
        """Return the bytes that a worker sends for a bucket; by default those of an uncompressed ring."""
        return all_reduce_bytes(sum(bucket.sizes) * precise(bucket.tensors[0].dtype).itemsize, runtime.workers.size)

    def _launch_bucket(self, loop: OuterLoop, bucket: Bucket) -> InFlight:
        values = bucket.read()
        sent = values if loop.blocking_sync else at_rest(loop, values, copy=True)
        hide_overwrites(loop, bucket, values)
        return InFlight(bucket, sent, cache(self(loop, bucket, values)))


class ExactMean(BucketMean):
    """The uncompressed all-reduce."""

    separable = True

    def __call__(self, runtime: OuterLoop, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """See :class:`BucketMean`."""
        return runtime.senders.mean(y)


EXACT = ExactMean()


class CustomMean(BucketMean):
    """A user's :data:`Average`. It supports weights if it has a true attribute ``weighted``."""

    def __init__(self, average: Average) -> None:
        self._average = average

    @property
    def weighted(self) -> bool:
        """See :class:`FragmentMean`."""
        return getattr(self._average, "weighted", False)

    def __call__(self, runtime: OuterLoop, bucket: Bucket, y: Tensor) -> Callable[[], Tensor]:
        """See :class:`BucketMean`."""
        return self._average(runtime, bucket, y)


def as_fragment_mean(average: FragmentMean[Any] | Average | None) -> FragmentMean[Any]:
    """Return the all-reduce that the argument ``average`` of an outer loop stands for."""
    if average is None:
        return EXACT
    return average if isinstance(average, FragmentMean) else CustomMean(average)


def hide_overwrites(loop: OuterLoop, bucket: Bucket, values: Tensor) -> None:
    """Give overwritten parameters a pseudo-gradient of zero in ``values``: the other workers do not know yet."""
    for index, p in enumerate(bucket.parameters):
        if p in loop.overwritten:
            bucket.pieces(values)[index].copy_(loop.slow_bucket(bucket, "anchor").tensors[index])
            loop.state[p].pop(ERRORS[0], None)
