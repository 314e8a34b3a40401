"""The quantizer of groups for float32 on a CPU, in loops that pass over memory once and give the plain one's bits."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy import float32, float64, int32, ndarray
from torch import Tensor

from lightning_slowmo.runtime.kernels.addresses import are_plain_arrays, is_in_host_memory
from lightning_slowmo.runtime.kernels.groups import GROUP, SCALE_BYTES, GroupQuantizer, Noise
from lightning_slowmo.runtime.kernels.jit import TINY, Floats, bytes_at, entry, floats_at, inner, largest_magnitude

HALF = GROUP // 2
"""With 4 bits, a byte has one code from each half of a group."""

INFINITY = float32(np.inf)

Records = tuple[int, int, int, int]
"""The address of the first record, the bytes from one message to the next, a message's groups, and the bits."""


@inner()
def _record(records: Records, message: int, group: int) -> int:
    address, stride, _, bits = records
    return address + message * stride + group * (SCALE_BYTES + GROUP * bits // 8)


@inner()
def _scale(record: int) -> float32:
    return int32(bytes_at(record)[0] << 16 | bytes_at(record)[1] << 24).view(float32)


@inner()
def _quantize(x: Floats, word: int32, columns: ndarray, record: int, bits: int, scratch: ndarray) -> None:
    """Write a group's record. ``scratch`` has room for its codes, since a loop that also packs is not vectorized."""
    s = float32((1 << bits - 1) - 1)
    scale = largest_magnitude(x, GROUP) * float32(1 / float64(s * s))
    scale = TINY if scale < TINY else scale if scale < INFINITY else INFINITY
    upper = int32((float32(scale).view(int32) + 0xFFFF) >> 16)
    bytes_at(record)[0], bytes_at(record)[1] = upper & 255, upper >> 8
    inverse, codes = float32(1) / _scale(record), bytes_at(record + SCALE_BYTES)
    for i in range(GROUP):
        t = abs(x[i]) * inverse
        k = np.floor(np.sqrt(t))
        t = np.copysign((t + k * k + k) / (k + k + float32(1)), x[i]) + (s + float32(0.5))
        t += float32(int32(int32(word * columns[i]) >> 16)) * float32(2**-16)
        t = t if t > float32(0) else float32(0)  # also for NaN
        scratch[i] = int32(t if t < s + s else s + s)
    if bits == 8:
        for i in range(GROUP):
            codes[i] = scratch[i]
    else:
        for i in range(HALF):
            codes[i] = scratch[i] + 16 * scratch[i + HALF]


@inner()
def _level(code: int32, s: float32) -> float32:
    k = float32(int32(code)) - s
    return k * abs(k)


@inner()
def _dequantize(record: int, bits: int, x: Floats) -> None:
    scale, codes = _scale(record), bytes_at(record + SCALE_BYTES)
    if bits == 8:
        for i in range(GROUP):
            x[i] = _level(codes[i], float32(127)) * scale
    else:
        for i in range(HALF):
            x[i] = _level(codes[i] & 15, float32(7)) * scale
        for i in range(HALF):
            x[i + HALF] = _level(codes[i] >> 4, float32(7)) * scale


@entry("void(i8[:, ::1], i4[::1], i4[::1], UniTuple(i8, 4), i4[::1])")
def _encode(vectors: ndarray, words: ndarray, columns: ndarray, records: Records, scratch: ndarray) -> None:
    """Quantize the groups of vectors, each given by its address and length. Leave any further records as they are."""
    index, (_, _, groups, bits) = 0, records
    for vector in range(len(vectors)):
        for offset in range(0, vectors[vector, 1], GROUP):
            record = _record(records, index // groups, index % groups)
            _quantize(floats_at(vectors[vector, 0] + 4 * offset), words[index], columns, record, bits, scratch)
            index += 1


@entry("void(UniTuple(i8, 4), i8, i4[::1], i4[::1], UniTuple(i8, 4), Tuple((f8[::1], f4[::1], i4[::1])))")
def _average(
    received: Records, messages: int, words: ndarray, columns: ndarray, records: Records, room: tuple[ndarray, ...]
) -> None:
    """Quantize the mean of some messages. Each array of ``room`` has the length of a group."""
    (_, _, groups, bits), (total, x, scratch), share = received, room, 1 / messages
    for group in range(groups):
        for i in range(GROUP):
            total[i] = 0
        for message in range(messages):
            _dequantize(_record(received, message, group), bits, x)
            for i in range(GROUP):
                total[i] += x[i]
        for i in range(GROUP):
            x[i] = total[i] * share
        _quantize(x, words[group], columns, _record(records, 0, group), bits, scratch)


@entry("void(UniTuple(i8, 4), i8[:, ::1])")
def _decode(records: Records, vectors: ndarray) -> None:
    """Overwrite vectors, each given by its address and length."""
    index, (_, _, groups, bits) = 0, records
    for vector in range(len(vectors)):
        for offset in range(0, vectors[vector, 1], GROUP):
            record = _record(records, index // groups, index % groups)
            _dequantize(record, bits, floats_at(vectors[vector, 0] + 4 * offset))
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
        words = noise.groups.numpy(), noise.columns.numpy()
        _encode(_addresses(tensors), *words, self._located(records), np.empty(GROUP, int32))

    def average(self, received: Tensor, noise: Noise, records: Tensor) -> None:
        """Overwrite the records of one message with the mean of several messages."""
        if not is_in_host_memory(received):
            super().average(received, noise, records)
            return
        words = noise.groups.numpy(), noise.columns.numpy()
        room = tuple(np.empty(GROUP, dtype) for dtype in (float64, float32, int32))
        _average(self._located(received), len(received), *words, self._located(records), room)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite vectors with the first groups."""
        if are_plain_arrays(tensors):
            _decode(self._located(records), _addresses(tensors))
        else:
            super().decode(records, tensors)

    def _located(self, records: Tensor) -> Records:
        return records.data_ptr(), records.stride(0), records.shape[1], self.bits
