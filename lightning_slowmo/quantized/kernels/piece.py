"""The computation between the collectives of a quantized all-reduce, in plain torch, and the format of its messages.

A *piece* is the part of a bucket that is all-reduced with one message to each owner. Its groups are divided equally
among the owners, and so are its exact elements; zeros pad both. A message is a row of bytes: an owner's exact elements,
its records, and zeros up to a multiple of :data:`ALIGNMENT`. ``triton_piece.py`` has the same four methods for GPUs,
and ``fused_piece.py`` for CPUs, with one compiled call each and the same bytes.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer, Noise, mean_of_rows, padded, scatter

ALIGNMENT = 16
"""The bytes at whose multiples the rows of an all-to-all start. NCCL copies any other row byte by byte."""


class Span(NamedTuple):
    """Consecutive elements of one gradient in a bucket, or a rectangle of a multiple of 64 rows.

    A rectangle of whole tiles has them in reading order, each with its rows as groups. A narrower one is an *edge*.

    Attributes:
        start: the position of the first element in the bucket.
        length: the number of elements.
        group: the index of the first group among all groups of the model; None if the elements are sent exactly.
        width: the columns of a rectangle; 0 for consecutive elements.
        stride: the elements from one row of a rectangle to the next.
    """

    start: int
    length: int
    group: int | None
    width: int = 0
    stride: int = 0

    @property
    def is_tiled(self) -> bool:
        """Whether the span consists of whole tiles."""
        return self.width >= GROUP

    @property
    def end(self) -> int:
        """The position after the last element."""
        return self.start + ((self.length // self.width - 1) * self.stride + self.width if self.width else self.length)

    def of(self, bucket: Tensor) -> Tensor:
        """Return a view of the elements, in the order in which they are sent."""
        elements = bucket[self.start : self.end]
        if not self.width:
            return elements
        rows = elements.unfold(0, self.width, self.stride)
        return rows.unfold(0, GROUP, GROUP).unfold(1, GROUP, GROUP) if self.is_tiled else rows


class Placement(NamedTuple):
    """The place of a process in an all-reduce.

    Attributes:
        worker_sizes: the number of processes of each worker.
        processes: the number of processes of this worker.
        rank: the rank of this process in its worker, which is the index of its shard if it has one.
        worker: the index of this worker.
    """

    worker_sizes: tuple[int, ...]
    processes: int
    rank: int = 0
    worker: int = 0


class Residuals(NamedTuple):
    """The error-feedback residuals of a piece on one process, as [groups, 64] elements in bfloat16.

    Attributes:
        worker: the rounding errors of this process's messages to all owners.
        owner: the rounding errors of the mean that this process owns.
    """

    worker: Tensor
    owner: Tensor


Rounding = Tensor | Residuals
"""The words of noise of a backward pass for stochastic rounding, or the residuals that error feedback updates."""


class Piece:
    """The kernels for some spans of a bucket, on one process.

    Attributes:
        hierarchical: whether some worker has several processes.
        shards: the parts into which each worker divides the piece: one for each process of the smallest worker.
        share: the factor of a worker's sum, with which the mean over the workers is that over all processes.
        groups: the groups of each owner.
        elements: the exact elements of each owner.
        shard_length: the length of a row of :meth:`split`.
        message_bytes: the length of a message.
    """

    name = "plain"

    def __init__(self, spans: Sequence[Span], dtype: torch.dtype, place: Placement, quantizer: GroupQuantizer) -> None:
        self.place, self.quantizer, self._exact_dtype = place, quantizer, precise(dtype)
        self.matrices = [span for span in spans if span.group is not None]
        self.vectors = [span for span in spans if span.group is None]
        self.workers, self.shards = len(place.worker_sizes), min(place.worker_sizes)
        self.hierarchical, self.share = max(place.worker_sizes) > 1, self.workers / sum(place.worker_sizes)
        self.owners = self.shards * self.workers
        groups = sum(span.length for span in self.matrices) // GROUP
        self.groups = _next_multiple(groups, self.owners * quantizer.together) // self.owners
        self.elements = -(-sum(span.length for span in self.vectors) // self.owners)
        self.shard_length = _next_multiple(self.workers * (self.groups * GROUP + self.elements), GROUP)
        content = self.elements * self._exact_dtype.itemsize + self.groups * quantizer.record_bytes
        self.message_bytes = _next_multiple(content, ALIGNMENT)

    def new_residuals(self, device: torch.device) -> Residuals:
        """Return residuals of zeros: two bytes for each element of this shard, and two more for each that it owns."""
        sizes = [self.workers * self.groups, self.groups]
        return Residuals(*torch.zeros(sum(sizes), GROUP, dtype=torch.bfloat16, device=device).split(sizes))

    def split(self, bucket: Tensor) -> Tensor:
        """Return a row for each shard, with its groups and then its exact elements."""
        columns = []
        for spans, length in (self.matrices, self.groups * GROUP), (self.vectors, self.elements):
            if spans:
                columns.append(padded(_views(bucket, spans), length * self.owners).view(self.shards, -1))
        if not self.vectors:
            return columns[0]
        padding = bucket.new_zeros(self.shards, self.shard_length - sum(part.shape[1] for part in columns))
        return torch.cat([*columns, padding], 1)

    def encode(self, gradients: Tensor, rounding: Rounding) -> Tensor:
        """Return a message for each worker.

        Args:
            gradients: the bucket; if :attr:`hierarchical`, a row with this shard from each process of the worker.
            rounding: the noise of the backward pass, or the residuals of this piece.
        """
        groups, elements = self.groups * self.workers, self.elements * self.workers
        if self.hierarchical:
            shard = gradients.sum(0, dtype=torch.float64).mul_(self.share).to(self._exact_dtype)
            matrices, vectors = [shard[: groups * GROUP]], [shard.narrow(0, groups * GROUP, elements)]
        else:
            matrices, vectors = _views(gradients, self.matrices), _views(gradients, self.vectors)
        sent = gradients.new_zeros(self.workers, self.message_bytes, dtype=torch.uint8)
        if groups:
            if isinstance(rounding, Residuals):
                x = padded(matrices, groups * GROUP).float()
                self.quantizer._quantize_with_feedback(x, rounding.worker, self._records(sent))
            else:
                noise = self._noise(rounding[0], self.place.rank * groups, groups)
                self.quantizer.encode(matrices, noise, self._records(sent))
        if elements:
            self._exact(sent).copy_(padded(vectors, elements).view(self.workers, -1))
        return sent

    def average(self, received: Tensor, rounding: Rounding) -> Tensor:
        """Return the mean of the workers' messages as a message, once for each worker."""
        mean = received.new_zeros(1, self.message_bytes)
        if self.groups:
            if isinstance(rounding, Residuals):
                x = self.quantizer._mean(self._records(received))
                self.quantizer._quantize_with_feedback(x, rounding.owner, self._records(mean))
            else:
                owner = self.place.rank * self.workers + self.place.worker
                noise = self._noise(rounding[1], owner * self.groups, self.groups)
                self.quantizer.average(self._records(received), noise, self._records(mean))
        if self.elements:
            self._exact(mean).copy_(mean_of_rows(self._exact(received)))
        return mean.expand(self.workers, -1)

    def decode(self, means: Tensor, bucket: Tensor) -> None:
        """Overwrite the spans with the messages of all owners."""
        means = means.view(self.owners, -1)
        if self.groups:
            self.quantizer.decode(self._records(means), _views(bucket, self.matrices))
        if self.elements:
            scatter(self._exact(means).flatten(), _views(bucket, self.vectors))

    def _noise(self, words: Tensor, first: int, count: int) -> Noise:
        """Return the noise of consecutive groups of this piece, given the words of the whole model."""
        parts = [words[span.group :][: span.length // GROUP] for span in self.matrices]
        return Noise(padded(parts, self.groups * self.owners).narrow(0, first, count), words[-GROUP:])

    def _exact(self, messages: Tensor) -> Tensor:
        return messages.view(self._exact_dtype)[:, : self.elements]

    def _records(self, messages: Tensor) -> Tensor:
        start, record_bytes = self.elements * self._exact_dtype.itemsize, self.quantizer.record_bytes
        return messages.narrow(1, start, self.groups * record_bytes).unflatten(1, (self.groups, record_bytes))


def _views(bucket: Tensor, spans: Sequence[Span]) -> list[Tensor]:
    return [span.of(bucket) for span in spans]


def _next_multiple(number: int, unit: int) -> int:
    return number + -number % unit
