"""The quantizer of ``groups.py`` in Triton, for a block of [groups, 64] elements in a program's registers.

Each operation rounds as its plain counterpart does. Approximate roots and quotients would be cheaper, but a resume
would then be exact only with the same kernels, and the check at start-up could not demand equal bytes.
"""

import triton
import triton.language as tl

from lightning_slowmo.quantized.kernels import groups

GROUP = tl.constexpr(groups.GROUP)
HALF = tl.constexpr(groups.GROUP // 2)
SCALE_BYTES = tl.constexpr(groups.SCALE_BYTES)
STALE = tl.constexpr(groups.STALE)
TINY_BITS, INFINITY_BITS = tl.constexpr(0x00800000), tl.constexpr(0x7F800000)


@triton.jit
def quantize(x: tl.tensor, words: tl.tensor, columns: tl.tensor, BITS: tl.constexpr) -> tuple:
    """Return the bits of each group's scale and its packed codes, as ``GroupQuantizer._quantize`` writes them."""
    scale, position = _scale_and_position(x, BITS)
    position += ((words[:, None] * columns[None, :]) >> 16).to(tl.float32) * 2.0**-16
    return scale.to(tl.int16), _packed(_codes(position, BITS), BITS)


@triton.jit
def quantize_with_feedback(x: tl.tensor, residuals: tl.tensor, mask: tl.tensor, BITS: tl.constexpr) -> tuple:
    """Return the same, and update the residuals at some pointers, as ``GroupQuantizer`` does with error feedback."""
    s: tl.constexpr = 2 ** (BITS - 1) - 1
    gap, residual = (_largest_magnitude(x) * ((2 * s - 1) / s**2))[:, None], load_float32(residuals, mask)
    dropped = (tl.abs(residual) > STALE * gap) | (x == 0)
    corrected = x + tl.where(dropped, 0.0, tl.minimum(tl.maximum(residual, -gap), gap))
    scale, position = _scale_and_position(corrected, BITS)
    codes = _codes(position, BITS)
    error = corrected - _values(codes, _float(scale << 16), tl.float32, BITS)
    store_rounded(residuals, error, mask & ((_bits(error) & 0x7FFFFFFF) < INFINITY_BITS))
    return scale.to(tl.int16), _packed(codes, BITS)


@triton.jit
def _largest_magnitude(x: tl.tensor) -> tl.tensor:
    """Return each group's largest magnitude, with infinity for NaN, which a maximum of floats would drop."""
    return _float(tl.minimum(tl.max(_bits(x) & 0x7FFFFFFF, 1), INFINITY_BITS))  # magnitudes order as their bits do


@triton.jit
def _scale_and_position(x: tl.tensor, BITS: tl.constexpr) -> tuple:
    """Return the bits of each group's scale, and for each element the number whose floor is its nearest code."""
    s: tl.constexpr = 2 ** (BITS - 1) - 1
    scale = _bits(_largest_magnitude(x) * (1 / s**2))
    scale = (tl.maximum(scale, TINY_BITS) + 0xFFFF) >> 16  # rounded up to bfloat16
    t = tl.abs(x) * tl.div_rn(1.0, _float(scale << 16))[:, None]
    k = tl.floor(tl.sqrt_rn(t))  # of the level below
    t = tl.div_rn(t + k * k + k, 2 * k + 1)
    return scale, tl.where(x < 0, -t, t) + (s + 0.5)


@triton.jit
def _codes(position: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    return tl.minimum(tl.where(position > 0, position, 0.0), 2.0**BITS - 2).to(tl.int32)  # NaN becomes 0


@triton.jit
def _packed(codes: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    if BITS == 4:  # a byte has one code from each half of a group
        shifted = codes << (tl.arange(0, GROUP) // HALF * 4)[None, :]
        codes = tl.sum(tl.reshape(shifted, (codes.shape[0], 2, HALF)), 1)
    return codes.to(tl.uint8)


@triton.jit
def store_records(
    records: tl.tensor, group: tl.tensor, groups: tl.tensor, scale: tl.tensor, codes: tl.tensor, BITS: tl.constexpr
) -> None:
    """Write some of a message's records."""
    record = records + group * (SCALE_BYTES + GROUP * BITS // 8)
    tl.store(record.to(tl.pointer_type(tl.int16)), scale, group < groups)
    tl.store(record[:, None] + SCALE_BYTES + tl.arange(0, GROUP * BITS // 8)[None, :], codes, (group < groups)[:, None])


@triton.jit
def load_values(
    records: tl.tensor, group: tl.tensor, groups: tl.tensor, dtype: tl.constexpr, BITS: tl.constexpr
) -> tl.tensor:
    """Return the values of some of a message's records, as ``GroupQuantizer._values`` does. No product is rounded."""
    record = records + group * (SCALE_BYTES + GROUP * BITS // 8)
    scale = _float(tl.load(record.to(tl.pointer_type(tl.int16)), group < groups, 0).to(tl.int32) << 16)
    column = tl.arange(0, GROUP)[None, :]
    codes = tl.load(record[:, None] + SCALE_BYTES + column % (GROUP * BITS // 8), (group < groups)[:, None], 0)
    codes = codes.to(tl.int32)
    if BITS == 4:
        codes = (codes >> (column // HALF * 4)) & 15
    return _values(codes, scale, dtype, BITS)


@triton.jit
def _values(codes: tl.tensor, scale: tl.tensor, dtype: tl.constexpr, BITS: tl.constexpr) -> tl.tensor:
    k = codes - (2 ** (BITS - 1) - 1)
    return (k * tl.abs(k)).to(dtype) * scale.to(dtype)[:, None]


# Triton's interpreter does not convert bfloat16 as a GPU does. These two use integers, so that both run the same code.


@triton.jit
def load_float32(pointers: tl.tensor, mask: tl.tensor) -> tl.tensor:
    """Read gradients or residuals as float32; zeros outside the mask."""
    x = tl.load(pointers, mask, 0.0)
    if x.dtype == tl.bfloat16:
        x = _float(x.to(tl.int16, bitcast=True).to(tl.int32) << 16)
    return x.to(tl.float32)


@triton.jit
def store_rounded(pointers: tl.tensor, x: tl.tensor, mask: tl.tensor) -> None:
    """Write float32 values in the pointers' dtype, rounded to the nearest and with ties to even."""
    if pointers.dtype.element_ty == tl.bfloat16:
        x = tl.where(x == x, _nearest_bfloat16(_bits(x)), 0x7FC0).to(tl.int16).to(tl.bfloat16, bitcast=True)
    tl.store(pointers, x, mask)


@triton.jit
def _nearest_bfloat16(bits: tl.tensor) -> tl.tensor:
    return (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16


@triton.jit
def _bits(x: tl.tensor) -> tl.tensor:
    return x.to(tl.int32, bitcast=True)


@triton.jit
def _float(bits: tl.tensor) -> tl.tensor:
    return bits.to(tl.float32, bitcast=True)
