"""The loops of the quantized all-reduce for float32 on a CPU. They pass over memory once, and give the plain bits.

Each follows two tables, one of groups and one of exact elements. A row is a *run*, whose groups or elements are
consecutive both among the values and in one message. ``runs.py`` defines its columns. All other arguments that
name memory are addresses. They compute on a whole group at once, as a vector of ``vectors.py``.
"""

from typing import Any

import numba
import numpy as np
from numba.core import cgutils
from numba.extending import intrinsic
from numpy import float32, float64, int32, ndarray, uint8, uint16

from lightning_slowmo.kernels.jit import TINY, _inlined, _pointer_to, bytes_at, entry, floats_at, inner
from lightning_slowmo.quantized.kernels import vectors as v
from lightning_slowmo.quantized.kernels.groups import GROUP, SCALE_BYTES, STALE

INFINITY = float32(np.inf)

BLOCK = 16
"""The groups that get their scales before any gets its codes. One alone would wait for its maximum and its inverse."""

Vector = Any

Rows = tuple[int, int, float]
"""The number of rows to sum, the bytes from one to the next, and the factor of their sum."""

Rounding = tuple[int, int, int]
"""The addresses of the groups' words of noise and of the columns' words, or else that of the residual. Others are 0."""

ENCODE = "void(i8[:, ::1], i8[:, ::1], i8, Tuple((i8, i8, f8)), UniTuple(i8, 3), i8, i8)"
AVERAGE = "void(i8[:, ::1], i8, i8, Tuple((i8, i8, f8)), UniTuple(i8, 3), i8, i8)"
DECODE = "void(i8[:, ::1], i8[:, ::1], i8, i8, i8)"

_words_at, _doubles_at = _pointer_to(numba.int32), _pointer_to(numba.float64)


# One group ------------------------------------------------------------------------------------------------------------


@_inlined
def _record_bytes(bits: int) -> int:
    return SCALE_BYTES + GROUP * bits // 8


@_inlined
def _outermost(bits: int) -> float32:
    return float32((1 << bits - 1) - 1)


@_inlined
def _largest_magnitude(x: Vector) -> float32:
    """Return the largest magnitude; NaN if there is one. Magnitudes order as their bits do."""
    return int32(v.maximum(v.bitcast(v.magnitudes(x), int32))).view(float32)


@_inlined
def _levels(codes: Vector, bits: int) -> Vector:
    k = v.convert(codes, float32) - _outermost(bits)
    return k * v.magnitudes(k)


@_inlined
def _scale(record: int) -> float32:
    return int32(bytes_at(record)[0] << 16 | bytes_at(record)[1] << 24).view(float32)


@_inlined
def _read_levels(record: int, bits: int) -> Vector:
    codes = v.load(record + SCALE_BYTES, uint8) if bits == 8 else v.load_nibbles(record + SCALE_BYTES)
    return _levels(v.convert(codes, int32), bits)


@_inlined
def _write_scale(x: Vector, record: int, bits: int) -> float32:
    """Write a group's scale, rounded up to bfloat16, and return its inverse."""
    scale = _largest_magnitude(x) * float32(1 / float64(_outermost(bits) ** 2))
    scale = TINY if scale < TINY else scale if scale < INFINITY else INFINITY
    upper = int32((float32(scale).view(int32) + 0xFFFF) >> 16)
    bytes_at(record)[0], bytes_at(record)[1] = upper & 255, upper >> 8
    return float32(1) / int32(upper << 16).view(float32)


@_inlined
def _write_codes(x: Vector, inverse: float32, noise: Vector, record: int, bits: int) -> Vector:
    """Write a group's codes, and return them."""
    s, t = _outermost(bits), v.magnitudes(x) * inverse
    k = v.floor(v.sqrt(t))
    t = v.copysign((t + k * k + k) / (k + k + 1), x) + (s + float32(0.5)) + noise
    t = v.where(t > 0, t, 0)  # also for NaN
    codes = v.convert(v.where(t < s + s, t, s + s), int32)
    if bits == 8:
        v.store(record + SCALE_BYTES, v.convert(codes, uint8))
    else:
        v.store_nibbles(record + SCALE_BYTES, v.convert(codes, uint8))
    return codes


@_inlined
def _with_residual(x: Vector, residual: int, bits: int) -> Vector:
    """Add what ``GroupQuantizer._quantize_with_feedback`` neither clamps nor drops of a group's residual."""
    s = float64(_outermost(bits))
    gap = _largest_magnitude(x) * float32((2 * s - 1) / (s * s))
    r = v.bitcast(v.convert(v.load(residual, uint16), int32) << 16, float32)
    clamped = v.where(v.magnitudes(r) > gap, v.copysign(v.zeros(float32) + gap, r), r)
    recent = v.where(v.magnitudes(r) > float32(STALE) * gap, v.zeros(float32), clamped)
    return x + v.where(v.magnitudes(x) > 0, recent, v.zeros(float32))


@_inlined
def _nearest_bfloat16(x: Vector) -> Vector:
    """Return the bits of the nearest numbers in bfloat16, with ties to even."""
    exact = v.bitcast(x, int32)
    return v.convert((exact + 0x7FFF + ((exact >> 16) & 1)) >> 16, uint16)


@_inlined
def _write_residual(error: Vector, residual: int) -> None:
    """Write the finite errors in bfloat16."""
    v.store(residual, v.where(v.magnitudes(error) < INFINITY, _nearest_bfloat16(error), v.load(residual, uint16)))


@_inlined
def _mean_of_records(first: int, rows: Rows, bits: int) -> Vector:
    """Average a record of each message in float64. In float32, the outermost level could overflow."""
    (messages, stride, share), total = rows, v.zeros(float64)
    for message in range(messages):
        record = first + message * stride
        v.prefetch(record + BLOCK * _record_bytes(bits), uint8)
        total = total + v.convert(_read_levels(record, bits), float64) * _scale(record)
    return v.convert(total * share, float32)


# A block of groups ----------------------------------------------------------------------------------------------------


def _stack_room(floats: int) -> Any:
    """Return a function that returns the address of room for so many float32 on its caller's stack."""

    def generate(context: Any, builder: Any, *_: Any) -> Any:
        room = cgutils.alloca_once(builder, context.get_value_type(numba.float32), floats)
        room.align = 64
        return builder.ptrtoint(room, context.get_value_type(numba.int64))

    return intrinsic(lambda _: (numba.int64(), generate))


_scratch = _stack_room(BLOCK * GROUP)


@inner()
def _quantize(values: int, groups: int, words: int, columns: int, records: int, bits: int) -> None:
    """Write the records of at most a block of groups. If ``words`` is 0, the groups are padding, which has no noise."""
    size, inverses = _record_bytes(bits), floats_at(_scratch())
    for group in range(groups):
        inverses[group] = _write_scale(v.load(values + 4 * GROUP * group, float32), records + size * group, bits)
    for group in range(groups):
        v.prefetch(values + 4 * GROUP * (BLOCK + group), float32)  # so memory works while the core computes
        hashes = v.load(columns, int32) * (_words_at(words)[group] if words else int32(0))
        noise = v.convert(hashes >> 16, float32) * 2.0**-16
        _write_codes(v.load(values + 4 * GROUP * group, float32), inverses[group], noise, records + size * group, bits)


@inner()
def _quantize_with_feedback(values: int, groups: int, residuals: int, records: int, bits: int) -> None:
    """Do the same with error feedback, and update the groups' residuals."""
    size, corrected, inverses = _record_bytes(bits), _scratch(), floats_at(_scratch())
    for group in range(groups):
        x = _with_residual(v.load(values + 4 * GROUP * group, float32), residuals + 2 * GROUP * group, bits)
        v.store(corrected + 4 * GROUP * group, x)
        inverses[group] = _write_scale(x, records + size * group, bits)
    for group in range(groups):
        v.prefetch(values + 4 * GROUP * (BLOCK + group), float32)
        v.prefetch(residuals + 2 * GROUP * (BLOCK + group), uint16)
        x, record = v.load(corrected + 4 * GROUP * group, float32), records + size * group
        codes = _write_codes(x, inverses[group], v.zeros(float32), record, bits)
        _write_residual(x - _levels(codes, bits) * _scale(record), residuals + 2 * GROUP * group)


@_inlined
def _round(values: int, groups: int, rounding: Rounding, word: int, slot: int, records: int, bits: int) -> None:
    """Quantize a block, given its first group's word of noise, or -1 for padding, and its slot among the residuals."""
    words, columns, residuals = rounding
    if residuals:
        _quantize_with_feedback(values, groups, residuals + 2 * GROUP * slot, records, bits)
    else:
        _quantize(values, groups, words + 4 * word if word >= 0 else 0, columns, records, bits)


# Exact elements -------------------------------------------------------------------------------------------------------


@inner()
def _copy(source: int, length: int, target: int) -> None:
    for i in range(length):
        floats_at(target)[i] = floats_at(source)[i]


@inner()
def _scaled_sum(source: int, length: int, rows: Rows, target: int) -> None:
    """Sum some rows in float64, and write a multiple of that in float32."""
    (count, stride, factor), total = rows, _doubles_at(_scratch())
    for start in range(0, length, BLOCK * GROUP // 2):  # so many fit in float64
        part = min(BLOCK * GROUP // 2, length - start)
        for i in range(part):
            total[i] = 0
        for row in range(count):
            for i in range(part):
                total[i] += floats_at(source + row * stride + 4 * start)[i]
        for i in range(part):
            floats_at(target + 4 * start)[i] = total[i] * factor


# The loops ------------------------------------------------------------------------------------------------------------


@inner()
def _run(table: ndarray, row: int) -> tuple[int, int, int, int, int]:
    return table[row, 0], table[row, 1], table[row, 2], table[row, 3], table[row, 4]


@inner()
def _encode_exact(exact: ndarray, values: int, rows: Rows, messages: int) -> None:
    for row in range(len(exact)):
        start, place, count, _, _ = _run(exact, row)
        if rows[0] or start < 0:
            _scaled_sum(values + start, count, rows, messages + place)
        else:
            _copy(values + start, count, messages + place)


@inner()
def _decode_exact(exact: ndarray, messages: int, values: int) -> None:
    for row in range(len(exact)):
        start, place, count, _, _ = _run(exact, row)
        if start >= 0:
            _copy(messages + place, count, values + start)


@entry(ENCODE)
def encode(
    quantized: ndarray, exact: ndarray, values: int, rows: Rows, rounding: Rounding, messages: int, bits: int
) -> None:
    """Write runs into messages: of the values if there are no ``rows``, and otherwise of the rows' scaled sum."""
    block, slot = _scratch(), 0
    for row in range(len(quantized)):
        start, place, count, word, _ = _run(quantized, row)
        for first in range(0, count, BLOCK):
            groups, source = min(BLOCK, count - first), values + start + 4 * GROUP * first
            if rows[0] or start < 0:  # the sum of no rows is the padding's zeros
                _scaled_sum(source, groups * GROUP, rows, block)
                source = block
            records = messages + place + _record_bytes(bits) * first
            _round(source, groups, rounding, word + first if word >= 0 else word, slot + first, records, bits)
        slot += count
    _encode_exact(exact, values, rows, messages)


@entry(AVERAGE)
def average(
    quantized: ndarray, elements: int, received: int, rows: Rows, rounding: Rounding, mean: int, bits: int
) -> None:
    """Write the mean of the received messages, which start with so many exact ``elements``, as one message."""
    _scaled_sum(received, elements, rows, mean)
    block, size, slot = _scratch(), _record_bytes(bits), 0
    for row in range(len(quantized)):
        _, place, count, word, _ = _run(quantized, row)
        for first in range(0, count, BLOCK):
            groups, offset = min(BLOCK, count - first), place + size * first
            for group in range(groups):
                v.store(block + 4 * GROUP * group, _mean_of_records(received + offset + size * group, rows, bits))
            _round(block, groups, rounding, word + first if word >= 0 else word, slot + first, mean + offset, bits)
        slot += count


@entry(DECODE)
def decode(quantized: ndarray, exact: ndarray, messages: int, values: int, bits: int) -> None:
    """Overwrite the values of all runs but the padding."""
    for row in range(len(quantized)):
        start, place, count, _, _ = _run(quantized, row)
        if start >= 0:
            for group in range(count):
                record = messages + place + _record_bytes(bits) * group
                v.prefetch(values + start + 4 * GROUP * (BLOCK + group), float32)
                v.store(values + start + 4 * GROUP * group, _read_levels(record, bits) * _scale(record))
    _decode_exact(exact, messages, values)
