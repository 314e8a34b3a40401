"""The quantizer of groups for float32 on a CPU, in loops that pass over memory once and give the plain one's bits."""

from __future__ import annotations

from collections.abc import Sequence

from numpy import ndarray
from torch import Tensor

from lightning_slowmo.kernels.addresses import are_plain_arrays, is_in_host_memory
from lightning_slowmo.quantized.kernels import group_loops
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer, Noise
from lightning_slowmo.quantized.kernels.runs import NO_ROWS, Run, divided, table


class FusedGroupQuantizer(GroupQuantizer):
    """The quantizer as compiled loops, which release the GIL. Tensors of another dtype or device take the plain one."""

    def encode(self, tensors: Sequence[Tensor], noise: Noise, records: Tensor) -> None:
        """Overwrite records with the groups of some vectors. Any further records stand for zeros."""
        if not are_plain_arrays(tensors):
            super().encode(tensors, noise, records)
            return
        words = noise.groups.data_ptr(), noise.columns.data_ptr(), 0
        group_loops.encode(self._runs(tensors, records), table(), 0, NO_ROWS, words, records.data_ptr(), self.bits)

    def average(self, received: Tensor, noise: Noise, records: Tensor) -> None:
        """Overwrite the records of one message with the mean of several messages."""
        if not is_in_host_memory(received):
            super().average(received, noise, records)
            return
        words = noise.groups.data_ptr(), noise.columns.data_ptr(), 0
        runs, rows = table([Run(0, 0, received.shape[1], 0)]), (len(received), received.stride(0), 1 / len(received))
        group_loops.average(runs, 0, received.data_ptr(), rows, words, records.data_ptr(), self.bits)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite vectors with the first groups."""
        if are_plain_arrays(tensors):
            group_loops.decode(self._runs(tensors, records), table(), records.data_ptr(), 0, self.bits)
        else:
            super().decode(records, tensors)

    def _runs(self, tensors: Sequence[Tensor], records: Tensor) -> ndarray:
        """Return the runs of vectors, whose starts are addresses."""
        parts, word = [], 0
        for x in tensors:
            parts.append((x.data_ptr(), len(x) // GROUP, word))
            word += len(x) // GROUP
        places = [message * records.stride(0) for message in range(len(records))]
        return table(divided(parts, places, records.shape[1], 4 * GROUP, self.record_bytes))
