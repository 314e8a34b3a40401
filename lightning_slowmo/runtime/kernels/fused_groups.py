"""The quantizer of groups for float32 on a CPU, in loops that pass over memory once and give the plain one's bits."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy import float32, float64, int32, ndarray
from torch import Tensor

from lightning_slowmo.runtime.kernels.addresses import are_plain_arrays, is_in_host_memory
from lightning_slowmo.runtime.kernels.groups import GROUP, STEP_BYTES, GroupQuantizer, Noise
from lightning_slowmo.runtime.kernels.jit import TINY, Floats, bytes_at, entry, floats_at, inner, largest_magnitude

HALF = GROUP // 2
"""With 4 bits, a byte has one code from each half of a group."""

Records = tuple[int, int, int, int]
"""The address of the first record, the bytes from one message to the next, a message's groups, and the bits."""


@inner()
def _record(records: Records, message: int, group: int) -> int:
    address, stride, _, bits = records
    return address + message * stride + group * (STEP_BYTES + GROUP * bits // 8)


@inner()
def _code(x: float32, inverse: float32, word: int32, column: int32, s: float32) -> int32:
    level = x * inverse + (s + float32(0.5)) + float32(int32(int32(word * column) >> 16)) * float32(2**-16)
    level = level if level > float32(0) else float32(0)  # also for NaN
    return int32(level if level < s + s else s + s)


@inner()
def _quantize(x: Floats, word: int32, columns: ndarray, record: int, bits: int) -> None:
    s = float32((1 << bits - 1) - 1)
    step = largest_magnitude(x, GROUP) * float32(1 / float64(s))
    floats_at(record)[0] = step = TINY if step < TINY else step
    inverse, codes = float32(1) / step, bytes_at(record + STEP_BYTES)
    if bits == 8:
        for i in range(GROUP):
            codes[i] = _code(x[i], inverse, word, columns[i], s)
    else:
        for i in range(HALF):
            high = _code(x[i + HALF], inverse, word, columns[i + HALF], s)
            codes[i] = _code(x[i], inverse, word, columns[i], s) + 16 * high


@inner()
def _dequantize(record: int, bits: int, step: float32, x: Floats) -> None:
    codes = bytes_at(record + STEP_BYTES)
    if bits == 8:
        for i in range(GROUP):
            x[i] = (float32(codes[i]) - float32(127)) * step
    else:
        for i in range(HALF):
            x[i] = (float32(int32(codes[i] & 15)) - float32(7)) * step
        for i in range(HALF):
            x[i + HALF] = (float32(int32(codes[i] >> 4)) - float32(7)) * step


@entry("void(i8[:, ::1], i4[::1], i4[::1], UniTuple(i8, 4))")
def _encode(vectors: ndarray, words: ndarray, columns: ndarray, records: Records) -> None:
    """Quantize the groups of vectors, each given by its address and length. Leave any further records as they are."""
    index, (_, _, groups, bits) = 0, records
    for vector in range(len(vectors)):
        for offset in range(0, vectors[vector, 1], GROUP):
            record = _record(records, index // groups, index % groups)
            _quantize(floats_at(vectors[vector, 0] + 4 * offset), words[index], columns, record, bits)
            index += 1


@entry("void(UniTuple(i8, 4), i8, i4[::1], i4[::1], UniTuple(i8, 4), f8[::1], f4[::1])")
def _average(
    received: Records, messages: int, words: ndarray, columns: ndarray, records: Records, total: ndarray, x: ndarray
) -> None:
    """Quantize the mean of some messages. ``total`` and ``x`` have room for a group."""
    (_, _, groups, bits), share = received, 1 / messages
    for group in range(groups):
        for i in range(GROUP):
            total[i] = 0
        for message in range(messages):
            record = _record(received, message, group)
            _dequantize(record, bits, float32(1), x)
            step = float64(floats_at(record)[0])
            for i in range(GROUP):
                total[i] += float64(x[i]) * step
        for i in range(GROUP):
            x[i] = total[i] * share
        _quantize(x, words[group], columns, _record(records, 0, group), bits)


@entry("void(UniTuple(i8, 4), i8[:, ::1])")
def _decode(records: Records, vectors: ndarray) -> None:
    """Overwrite vectors, each given by its address and length."""
    index, (_, _, groups, bits) = 0, records
    for vector in range(len(vectors)):
        for offset in range(0, vectors[vector, 1], GROUP):
            record = _record(records, index // groups, index % groups)
            _dequantize(record, bits, floats_at(record)[0], floats_at(vectors[vector, 0] + 4 * offset))
            index += 1


def _addresses(tensors: Sequence[Tensor]) -> ndarray:
    return np.array([(t.data_ptr(), t.numel()) for t in tensors], np.int64)


class FusedGroupQuantizer(GroupQuantizer):
    """The quantizer as compiled loops, which release the GIL. Tensors of another dtype or device take the plain one."""

    def encode(self, tensors: Sequence[Tensor], noise: Noise, records: Tensor) -> None:
        """Overwrite records with the groups of some vectors. Any further records stand for zeros."""
        if not are_plain_arrays(tensors):
            super().encode(tensors, noise, records)
            return
        records.zero_()
        _encode(_addresses(tensors), noise.groups.numpy(), noise.columns.numpy(), self._located(records))

    def average(self, received: Tensor, noise: Noise, records: Tensor) -> None:
        """Overwrite the records of one message with the mean of several messages."""
        if not is_in_host_memory(received):
            super().average(received, noise, records)
            return
        words, scratch = (noise.groups.numpy(), noise.columns.numpy()), (np.empty(GROUP), np.empty(GROUP, float32))
        _average(self._located(received), len(received), *words, self._located(records), *scratch)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite vectors with the first groups."""
        if are_plain_arrays(tensors):
            _decode(self._located(records), _addresses(tensors))
        else:
            super().decode(records, tensors)

    def _located(self, records: Tensor) -> Records:
        return records.data_ptr(), records.stride(0), records.shape[1], self.bits
