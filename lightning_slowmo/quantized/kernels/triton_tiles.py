"""The quantizer of ``tiles.py`` in Triton, for one tile in a program's registers, with the same steps and roundings."""

import triton
import triton.language as tl

from lightning_slowmo.quantized.kernels import tiles
from lightning_slowmo.quantized.kernels.groups import TINY
from lightning_slowmo.quantized.kernels.triton_groups import (
    GROUP,
    INFINITY_BITS,
    _bits,
    _float,
    _largest_magnitude,
    _nearest_bfloat16,
)

TILE_BITS, TILE_BYTES = tl.constexpr(tiles.TILE_BITS), tl.constexpr(tiles.TILE_BYTES)
ROWS_AT, CODES_AT = tl.constexpr(tiles.ROWS_AT), tl.constexpr(tiles.CODES_AT)
INNER, OUTER, ROW_BIAS = tl.constexpr(tiles.INNER), tl.constexpr(tiles.OUTER), tl.constexpr(tiles.ROW_BIAS)
UNIT, LEAST, SMALLEST_SCALE = tl.constexpr(tiles.UNIT), tl.constexpr(tiles.LEAST), tl.constexpr(TINY)

QUARTER = tl.constexpr(GROUP.value // 4)
"""The rows between two whose codes share their bytes."""


@triton.jit
def quantize_tile(x: tl.tensor, words: tl.tensor) -> tuple:
    """Return the columns' scales, the rows' scales and the packed codes, as ``TileQuantizer._quantize`` writes them."""
    # 1.
    largest = _largest_magnitude(x)
    finite = _bits(tl.max(largest, 0)) < INFINITY_BITS
    largest = tl.maximum(tl.where(finite, largest, 0.0), LEAST)
    top = tl.max(largest, 0)
    x = tl.where(finite, x, 0.0) * tl.div_rn(UNIT, largest)[:, None]
    # 2.
    weights = tl.div_rn(UNIT * UNIT, (_sum(x * x, 0) + GROUP).to(tl.float32))
    sizes, relative = _sum(x * x * weights[None, :], 1), tl.div_rn(largest, top)
    rows = (_bits(relative * relative * (sizes.to(tl.float32) * 2.0**-30)) >> 22) - 127
    rows = tl.where(sizes > 0, tl.minimum(tl.maximum(rows, 1), 127) + (words >> 31 & 128), 0)
    # 3.
    y = _mixed(x * tl.where(sizes > 0, tl.div_rn(relative, _row_scales(rows)), 0.0)[:, None])
    # 4.
    peak = tl.maximum(tl.max(tl.abs(y), 0), LEAST)
    magnitudes = tl.abs(y) * tl.div_rn(UNIT, peak)[None, :]
    energy = _sum(magnitudes * magnitudes, 0).to(tl.float32)
    outer = magnitudes * magnitudes > (energy * (1 / GROUP))[None, :]
    codes = tl.where(y > 0, tl.where(outer, 3, 2), tl.where(outer, 0, 1))
    packed = tl.sum(tl.reshape(codes << (tl.arange(0, GROUP) // QUARTER * 2)[:, None], (4, QUARTER, GROUP)), 0)
    # 5.
    overlap = tl.maximum(_sum(magnitudes * tl.where(outer, OUTER, INNER), 0), 1).to(tl.float32)
    columns = tl.where(finite, _bits(tl.div_rn(energy, overlap) * peak * 2.0**-30 * top), INFINITY_BITS)
    return _nearest_bfloat16(columns).to(tl.int16), rows.to(tl.uint8), packed.to(tl.uint8)


@triton.jit
def store_tile(record: tl.tensor, parts: tl.tuple) -> None:
    """Write the result of :func:`quantize_tile`."""
    i = tl.arange(0, GROUP)
    tl.store(record.to(tl.pointer_type(tl.int16)) + i, parts[0])
    tl.store(record + ROWS_AT + i, parts[1])
    tl.store(record + CODES_AT + tl.arange(0, QUARTER)[:, None] * GROUP + i[None, :], parts[2])


@triton.jit
def load_tile(record: tl.tensor) -> tl.tensor:
    """Return a tile's values, as ``TileQuantizer._values`` does."""
    i = tl.arange(0, GROUP)
    columns = _float(tl.load(record.to(tl.pointer_type(tl.int16)) + i).to(tl.int32) << 16)
    scales = _row_scales(tl.load(record + ROWS_AT + i).to(tl.int32))[:, None] * columns[None, :]
    packed = tl.load(record + CODES_AT + (i % QUARTER)[:, None] * GROUP + i[None, :]).to(tl.int32)
    codes = packed >> (i // QUARTER * 2)[:, None]
    levels = (codes & 1) * (OUTER - INNER) + (codes >> 1 & 1) * (OUTER + INNER) - OUTER
    return tl.where(tl.abs(scales) < SMALLEST_SCALE, 0.0, scales) * _mixed(levels).to(tl.float32)


@triton.jit
def _sum(x: tl.tensor, AXIS: tl.constexpr) -> tl.tensor:
    return tl.sum(x.to(tl.int32), AXIS)


@triton.jit
def _row_scales(rows: tl.tensor) -> tl.tensor:
    return _float(tl.where((rows & 127) > 0, ((rows & 127) + ROW_BIAS) << 21 | rows >> 7 << 31, 0))


@triton.jit
def _mixed(x: tl.tensor) -> tl.tensor:
    """Return the Hadamard transform of each column. With the rows innermost, a stage splits and joins neighbours."""
    x = tl.trans(x)
    for _ in tl.static_range(6):
        upper, lower = tl.split(tl.permute(tl.reshape(x, (GROUP, 2, GROUP // 2)), (0, 2, 1)))
        x = tl.reshape(tl.join(upper + lower, upper - lower), (GROUP, GROUP))
    return tl.trans(x)
