"""The quantizers of groups and of tiles on a CPU, in loops that pass over memory once and give the plain bits."""

from collections.abc import Sequence
from importlib import import_module
from types import ModuleType

import torch
from numpy import ndarray
from torch import Tensor

from lightning_slowmo.kernels.addresses import are_plain_arrays, is_in_host_memory
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer, Noise, padded, scatter
from lightning_slowmo.quantized.kernels.runs import NO_ROWS, Run, divided, table
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS, TileQuantizer


def loops_for(bits: int) -> ModuleType:
    """Return the loops of tiles or of groups. The first import of each compiles them."""
    return import_module(f"{__package__}.{'tile' if bits == TILE_BITS else 'group'}_loops")


class FusedGroupQuantizer(GroupQuantizer):
    """The quantizer as compiled loops, which release the GIL. Tensors of another dtype or device take the plain one."""

    def encode(self, tensors: Sequence[Tensor], noise: Noise, records: Tensor) -> None:
        """Overwrite records with the groups of some vectors. Any further records stand for zeros."""
        if not are_plain_arrays(tensors):
            super().encode(tensors, noise, records)
            return
        words = noise.groups.data_ptr(), noise.columns.data_ptr(), 0
        runs = self._runs(tensors, records)
        loops_for(self.bits).encode(runs, table(), 0, NO_ROWS, words, records.data_ptr(), self.bits)

    def average(self, received: Tensor, noise: Noise, records: Tensor) -> None:
        """Overwrite the records of one message with the mean of several messages."""
        if not is_in_host_memory(received):
            super().average(received, noise, records)
            return
        words = noise.groups.data_ptr(), noise.columns.data_ptr(), 0
        runs, rows = table([Run(0, 0, received.shape[1], 0, 0)]), (len(received), received.stride(0), 1 / len(received))
        loops_for(self.bits).average(runs, 0, received.data_ptr(), rows, words, records.data_ptr(), self.bits)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite vectors with the first groups."""
        if are_plain_arrays(tensors):
            loops_for(self.bits).decode(self._runs(tensors, records), table(), records.data_ptr(), 0, self.bits)
        else:
            super().decode(records, tensors)

    def _runs(self, tensors: Sequence[Tensor], records: Tensor) -> ndarray:
        """Return the runs of vectors, whose starts are addresses."""
        parts, word = [], 0
        for x in tensors:
            parts.append((x.data_ptr(), len(x) // GROUP, word, 4 * GROUP))
            word += len(x) // GROUP
        places = [message * records.stride(0) for message in range(len(records))]
        return table(divided(parts, places, records.shape[1], self.record_bytes))


class FusedTileQuantizer(FusedGroupQuantizer, TileQuantizer):
    """The same for tiles, of any dtype. Their plain quantizer is so slow that a copy in float32 pays."""

    def encode(self, tensors: Sequence[Tensor], noise: Noise, records: Tensor) -> None:
        """Overwrite records with the tiles of some views. Any further records stand for zeros."""
        super().encode([padded(tensors, len(noise.groups) * GROUP).float()], noise, records)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite views with the first tiles."""
        values = records.new_empty(sum(x.numel() for x in tensors), dtype=torch.float32)
        super().decode(records, [values])
        scatter(values, tensors)


def fused_quantizer(bits: int) -> GroupQuantizer:
    """Return the fused quantizer for a number of bits."""
    return FusedTileQuantizer() if bits == TILE_BITS else FusedGroupQuantizer(bits)
