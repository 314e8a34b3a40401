"""The four methods of ``piece.py`` for float32 on a CPU: one compiled call each, over tables that are made once."""

from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.kernels.addresses import are_plain_arrays, is_in_host_memory
from lightning_slowmo.quantized.kernels.fused_groups import loops_for
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Residuals, Rounding, Span
from lightning_slowmo.quantized.kernels.runs import NO_ROUNDING, NO_ROWS, NONE, Run, divided, table


class FusedPiece(Piece):
    """A piece whose methods release the GIL. Tensors that are not contiguous in host memory take the plain methods."""

    name = "fused"

    def __init__(self, spans: Sequence[Span], dtype: torch.dtype, place: Placement, quantizer: GroupQuantizer) -> None:
        super().__init__(spans, dtype, place, quantizer)
        self._loops, self._end = loops_for(quantizer.bits), max((span.end for span in spans), default=0)
        messages = [owner * self.message_bytes for owner in range(self.owners)]
        records = [message + 4 * self.elements for message in messages]
        quantized = [*divided(_stretches(self.matrices), records, self.groups, quantizer.record_bytes)]
        self._of_bucket = table(quantized), table(_exact_runs(self.vectors, messages, self.elements))
        self._of_mean = table(self._sent_to(quantized, place.rank * self.workers + place.worker, 1))
        if self.hierarchical:
            self._of_split = self._split_tables()
            self._of_shard = self._shard_tables(self._sent_to(quantized, place.rank * self.workers, self.workers))

    def split(self, bucket: Tensor) -> Tensor:
        """Return a row for each shard, with its groups and then its exact elements."""
        if not (self.hierarchical and _has_floats(bucket, self._end)):
            return super().split(bucket)
        rows = bucket.new_empty(self.shards, self.shard_length)
        source, target = bucket.data_ptr(), rows.data_ptr()
        self._loops.encode(*self._of_split, source, NO_ROWS, NO_ROUNDING, target, self.quantizer.bits)
        return rows

    def encode(self, gradients: Tensor, rounding: Rounding) -> Tensor:
        """Return a message for each worker."""
        if self.hierarchical:
            rows = self.place.processes, 4 * self.shard_length, self.share
            tables, length = self._of_shard, self.place.processes * self.shard_length
        else:
            rows, tables, length = NO_ROWS, self._of_bucket, self._end
        if not _has_floats(gradients, length):
            return super().encode(gradients, rounding)
        sent, addresses = self._messages(self.workers), _addresses(rounding, phase=0)
        self._loops.encode(*tables, gradients.data_ptr(), rows, addresses, sent.data_ptr(), self.quantizer.bits)
        return sent

    def average(self, received: Tensor, rounding: Rounding) -> Tensor:
        """Return the mean of the workers' messages as a message, once for each worker."""
        if not is_in_host_memory(received):
            return super().average(received, rounding)
        mean, addresses = self._messages(1), _addresses(rounding, phase=1)
        rows = self.workers, received.stride(0), 1 / self.workers
        self._loops.average(
            self._of_mean, self.elements, received.data_ptr(), rows, addresses, mean.data_ptr(), self.quantizer.bits
        )
        return mean.expand(self.workers, -1)

    def decode(self, means: Tensor, bucket: Tensor) -> None:
        """Overwrite the spans with the messages of all owners."""
        if _has_floats(bucket, self._end) and means.is_contiguous():
            self._loops.decode(*self._of_bucket, means.data_ptr(), bucket.data_ptr(), self.quantizer.bits)
        else:
            super().decode(means, bucket)

    def _messages(self, count: int) -> Tensor:
        """Return messages of zeros. Unlike torch's operators, numpy does not hand the GIL to another thread for it."""
        return torch.from_numpy(np.zeros((count, self.message_bytes), np.uint8))

    def _sent_to(self, runs: Sequence[Run], first: int, owners: int) -> list[Run]:
        """Return the runs of consecutive owners, with places that count from the first one's message."""
        begin, end = first * self.message_bytes, (first + owners) * self.message_bytes
        return [run._replace(place=run.place - begin) for run in runs if begin <= run.place < end]

    def _split_tables(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the tables that copy the bucket into the shards' rows: tiles, and all else as exact elements."""
        grouped, exact = self.workers * self.groups * GROUP, self.workers * self.elements
        tiles, runs, column = list[Run](), list[Run](), 0
        for spans, each in (self.matrices, grouped), (self.vectors, exact), ([], self.shard_length - grouped - exact):
            places = [4 * (shard * self.shard_length + column) for shard in range(self.shards)]
            if spans and spans[0].is_tiled:
                tiles += divided(_stretches(spans), places, each // GROUP, 4 * GROUP)
            else:
                runs += _exact_runs(spans, places, each)
            column += each
        return table(tiles), table(runs)

    def _shard_tables(self, quantized: Sequence[Run]) -> tuple[np.ndarray, np.ndarray]:
        """Return the tables that encode a row of :meth:`split`, given the runs of its groups in the bucket."""
        runs, start = [], 0
        for run in quantized:
            runs.append(run._replace(start=4 * start, stride=4 * GROUP))
            start += run.length * GROUP
        messages = [worker * self.message_bytes for worker in range(self.workers)]
        exact = _exact_runs([Span(start, self.workers * self.elements, None)], messages, self.elements)
        return table(runs), table(exact)


def _stretches(spans: Sequence[Span]) -> Iterator[tuple[int, int, int, int]]:
    """Yield the stretches of equidistant groups, as :func:`divided` takes them: each tile, and each other span."""
    for start, length, group, width, stride in spans:
        if not width:
            yield 4 * start, length // GROUP, group or 0, 4 * GROUP
            continue
        for first in range(0, length // GROUP, GROUP):
            band, left = divmod(first, width)
            yield 4 * (start + band * GROUP * stride + left), GROUP, (group or 0) + first, 4 * stride


def _exact_runs(spans: Sequence[Span], places: Sequence[int], each: int) -> list[Run]:
    return [*divided([(4 * span.start, span.length, NONE, 4) for span in spans], places, each, 4)]


def _has_floats(x: Tensor, length: int) -> bool:
    """Return whether the loops may access so many elements through a tensor's address."""
    return are_plain_arrays([x]) and x.numel() >= length


def _addresses(rounding: Rounding, phase: int) -> tuple[int, int, int]:
    """Return the addresses of a phase's words for the groups, of its words for the columns, and of its residual."""
    if isinstance(rounding, Residuals):
        return 0, 0, rounding[phase].data_ptr()
    first = rounding.data_ptr() + 4 * phase * rounding.stride(0)
    return first, first + 4 * (rounding.shape[1] - GROUP), 0
