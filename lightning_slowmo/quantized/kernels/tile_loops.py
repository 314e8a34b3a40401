"""The three loops of ``group_loops.py`` for the tiles of ``tiles.py``, with the same arguments and the plain bits.

A vector is a row of a tile, so whatever is done to the columns is done to all at once. A tile stays in the first-level
cache during its passes, and meanwhile the next one is fetched.
"""

from typing import Any

from numpy import float32, float64, int16, int32, ndarray, uint8, uint16

from lightning_slowmo.kernels.jit import TINY, _inlined, entry, floats_at, inner
from lightning_slowmo.quantized.kernels import tiles
from lightning_slowmo.quantized.kernels import vectors as v
from lightning_slowmo.quantized.kernels.group_loops import (
    AVERAGE,
    DECODE,
    ENCODE,
    INFINITY,
    Rounding,
    Rows,
    Vector,
    _decode_exact,
    _encode_exact,
    _largest_magnitude,
    _nearest_bfloat16,
    _run,
    _scaled_sum,
    _stack_room,
    _words_at,
)
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.tiles import CODES_AT, INNER, OUTER, ROW_BIAS, ROWS_AT, TILE_BYTES

UNIT, LEAST = float32(tiles.UNIT), float32(tiles.LEAST)
ROW, QUARTER = 4 * GROUP, GROUP // 4
"""The bytes of a row in float32, and the rows between two whose codes share their bytes."""

_row_room, _tile_room, _double_room = map(_stack_room, (GROUP, GROUP * GROUP, 2 * GROUP * GROUP))


# Rows -----------------------------------------------------------------------------------------------------------------


@_inlined
def _larger(a: Vector, b: Any) -> Vector:
    return v.where(a > b, a, b)


@_inlined
def _mixed(a: Vector, b: Vector, c: Vector, d: Vector) -> tuple[Vector, Vector, Vector, Vector]:
    """Return two stages of the Hadamard transform of four equidistant rows."""
    a, b, c, d = a + c, b + d, a - c, b - d
    return a + b, a - b, c + d, c - d


@_inlined
def _load_four(first: int, step: int, element: Any) -> tuple[Vector, Vector, Vector, Vector]:
    a, b = v.load(first, element), v.load(first + step, element)
    return a, b, v.load(first + 2 * step, element), v.load(first + 3 * step, element)


@_inlined
def _store_four(first: int, step: int, rows: tuple[Vector, Vector, Vector, Vector]) -> None:
    v.store(first, rows[0])
    v.store(first + step, rows[1])
    v.store(first + 2 * step, rows[2])
    v.store(first + 3 * step, rows[3])


@_inlined
def _mix_middle(tile: int, row_bytes: int, element: Any) -> None:
    """Do the third and the fourth stage of the Hadamard transform."""
    for i in range(QUARTER):
        first = tile + row_bytes * (i // 4 * QUARTER + i % 4)
        _store_four(first, 4 * row_bytes, _mixed(*_load_four(first, 4 * row_bytes, element)))


@_inlined
def _row_scales(record: int) -> Vector:
    rows = v.convert(v.load(record + ROWS_AT, uint8), int32)
    scales = v.bitcast((((rows & 127) + ROW_BIAS) << 21) + ((rows >> 7) << 31), float32)
    return v.where(v.convert(rows & 127, float32) > 0, scales, 0)


@_inlined
def _levels(codes: Vector) -> Vector:
    return (codes & 1) * (OUTER - INNER) + ((codes >> 1) & 1) * (OUTER + INNER) - OUTER


# One tile -------------------------------------------------------------------------------------------------------------


@inner()
def _quantize(values: int, stride: int, ahead: int, words: int, record: int) -> None:
    """Write a tile's record, in the steps of ``TileQuantizer._quantize``, and fetch the rows that begin at ``ahead``.

    If ``words`` is 0, the tile is padding, which has no noise.
    """
    tile, of_rows, sizes, zeros = _tile_room(), _row_room(), _row_room(), v.zeros(float32)
    # 1.
    for i in range(GROUP):
        floats_at(of_rows)[i] = _largest_magnitude(v.load(values + stride * i, float32))
    finite = _largest_magnitude(v.load(of_rows, float32)) < INFINITY
    largest = _larger(v.load(of_rows, float32) if finite else zeros, LEAST)
    top, totals = _largest_magnitude(largest), v.zeros(int32) + GROUP
    v.store(of_rows, (zeros + UNIT) / largest)
    for i in range(GROUP):
        x = v.load(values + stride * i, float32) * floats_at(of_rows)[i] if finite else zeros
        v.store(tile + ROW * i, x)
        totals = totals + v.convert(x * x, int32)
    # 2.
    weights, relative = (zeros + UNIT * UNIT) / v.convert(totals, float32), largest / top
    for i in range(GROUP):
        v.prefetch(ahead + stride * i, float32)
        x = v.load(tile + ROW * i, float32)
        _words_at(sizes)[i] = v.total(v.convert(x * x * weights, int32))
    size = v.convert(v.load(sizes, int32), float32)
    rows = v.convert((v.bitcast(relative * relative * (size * 2.0**-30), int32) >> 22) - 127, float32)
    rows = v.convert(v.where(rows < 127, _larger(rows, 1), 127), int32)
    rows = rows + ((v.load(words, int32) if words else v.zeros(int32)) >> 31 & 128)
    v.store(record + ROWS_AT, v.convert(v.where(size > 0, rows, 0), uint8))
    # 3.
    v.store(of_rows, v.where(size > 0, relative / _row_scales(record), 0))
    for i in range(QUARTER):
        (a, b, c, d), by = _load_four(tile + ROW * i, ROW * QUARTER, float32), floats_at(of_rows + 4 * i)
        mixed = _mixed(a * by[0], b * by[QUARTER], c * by[2 * QUARTER], d * by[3 * QUARTER])
        _store_four(tile + ROW * i, ROW * QUARTER, mixed)
    _mix_middle(tile, ROW, float32)
    for i in range(0, GROUP, 4):
        _store_four(tile + ROW * i, ROW, _mixed(*_load_four(tile + ROW * i, ROW, float32)))
    # 4.
    peak, totals = zeros + LEAST, v.zeros(int32)
    for i in range(GROUP):
        peak = _larger(peak, v.magnitudes(v.load(tile + ROW * i, float32)))
    factors = (zeros + UNIT) / peak
    for i in range(GROUP):
        y = v.load(tile + ROW * i, float32) * factors
        totals = totals + v.convert(y * y, int32)
    energy, totals = v.convert(totals, float32), v.zeros(int32)
    for i in range(QUARTER):
        packed = v.zeros(int32)
        for quarter in range(3, -1, -1):
            y = v.load(tile + ROW * (i + QUARTER * quarter), float32)
            magnitude = v.magnitudes(y) * factors
            outer = magnitude * magnitude > energy * (1 / GROUP)
            totals = totals + v.convert(magnitude * v.where(outer, zeros + OUTER, INNER), int32)
            negative = v.where(outer, v.zeros(int32), 1)
            packed = (packed << 2) + v.where(y > 0, v.zeros(int32) + 3 - negative, negative)
        v.store(record + CODES_AT + GROUP * i, v.convert(packed, uint8))
    # 5.
    columns = energy / _larger(v.convert(totals, float32), 1) * peak * 2.0**-30 * top
    v.store(record, _nearest_bfloat16(columns if finite else zeros + INFINITY))


@inner()
def _decode(record: int, values: int, stride: int, ahead: int) -> None:
    """Write a tile's values, and fetch the rows that begin at ``ahead``."""
    levels, rows, size = _tile_room(), _row_room(), 2 * GROUP
    for i in range(QUARTER):
        codes = v.convert(v.load(record + CODES_AT + GROUP * i, uint8), int16)
        mixed = _mixed(_levels(codes), _levels(codes >> 2), _levels(codes >> 4), _levels(codes >> 6))
        _store_four(levels + size * i, size * QUARTER, mixed)
    _mix_middle(levels, size, int16)
    for i in range(0, GROUP, 4):
        _store_four(levels + size * i, size, _mixed(*_load_four(levels + size * i, size, int16)))
    columns = v.bitcast(v.convert(v.load(record, uint16), int32) << 16, float32)
    v.store(rows, _row_scales(record))
    for i in range(GROUP):
        v.prefetch(ahead + stride * i, float32)
        scales = columns * floats_at(rows)[i]
        scales = v.where(v.magnitudes(scales) < TINY, v.zeros(float32), scales)
        v.store(values + stride * i, scales * v.convert(v.load(levels + size * i, int16), float32))


# The loops ------------------------------------------------------------------------------------------------------------


@_inlined
def _next_start(table: ndarray, row: int) -> int:
    return table[min(row + 1, len(table) - 1), 0]


@_inlined
def _words(rounding: Rounding, word: int, first: int) -> int:
    """Return the address of the words of the tile that begins at some group of a run, or 0 for padding."""
    return rounding[0] + 4 * (word + first) if word >= 0 else 0


@entry(ENCODE)
def encode(
    quantized: ndarray, exact: ndarray, values: int, rows: Rows, rounding: Rounding, messages: int, bits: int
) -> None:
    """Write runs into messages. Without any ``rounding``, copy each tile's rows next to each other instead."""
    tile = _tile_room()
    for row in range(len(quantized)):
        start, place, count, word, stride = _run(quantized, row)
        for first in range(0, count, GROUP):
            source, step = values + start + stride * first, stride
            if rows[0] or start < 0:  # the sum of no rows is the padding's zeros
                _scaled_sum(source, GROUP * GROUP, rows, tile)
                source, step = tile, ROW
            if rounding[0]:
                record = messages + place + TILE_BYTES * (first // GROUP)
                _quantize(source, step, values + _next_start(quantized, row), _words(rounding, word, first), record)
            else:
                for i in range(GROUP):
                    v.store(messages + place + ROW * (first + i), v.load(source + step * i, float32))
    _encode_exact(exact, values, rows, messages)


@entry(AVERAGE)
def average(
    quantized: ndarray, elements: int, received: int, rows: Rows, rounding: Rounding, mean: int, bits: int
) -> None:
    """Write the mean of the received messages, which start with so many exact ``elements``, as one message."""
    _scaled_sum(received, elements, rows, mean)
    tile, totals, (messages, stride, share) = _tile_room(), _double_room(), rows
    for row in range(len(quantized)):
        _, place, count, word, _ = _run(quantized, row)
        for first in range(0, count, GROUP):
            offset = place + TILE_BYTES * (first // GROUP)
            for message in range(messages):
                _decode(received + offset + message * stride, tile, ROW, tile)
                for i in range(GROUP):
                    total = v.convert(v.load(tile + ROW * i, float32), float64)
                    if message:
                        total = total + v.load(totals + 2 * ROW * i, float64)
                    if message < messages - 1:
                        v.store(totals + 2 * ROW * i, total)
                    else:
                        v.store(tile + ROW * i, v.convert(total * share, float32))
            _quantize(tile, ROW, tile, _words(rounding, word, first), mean + offset)


@entry(DECODE)
def decode(quantized: ndarray, exact: ndarray, messages: int, values: int, bits: int) -> None:
    """Overwrite the values of all runs but the padding."""
    for row in range(len(quantized)):
        start, place, count, _, stride = _run(quantized, row)
        for first in range(0, count if start >= 0 else 0, GROUP):
            record = messages + place + TILE_BYTES * (first // GROUP)
            _decode(record, values + start + stride * first, stride, values + _next_start(quantized, row))
    _decode_exact(exact, messages, values)
