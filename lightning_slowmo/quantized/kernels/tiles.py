"""Quantization of tiles of 64 × 64 elements to two bits, in plain torch: the format, the reference, and the fallback.

A tile is 64 consecutive groups, which are its rows. Their records together hold its 64 columns' scales in bfloat16,
its 64 rows' scales in a byte each, and its packed codes: 2.375 bits per element.

All sums are of integers, so their order does not show, and every implementation gives the same bytes.
"""

import torch
from torch import Tensor

from lightning_slowmo.compression.packing import pack, unpack
from lightning_slowmo.quantized.kernels.groups import GROUP, SCALE_BYTES, TINY, GroupQuantizer, Noise

TILE_BITS = 2

INNER, OUTER = 3, 10
"""The magnitudes of the four levels. Their ratio is that of Lloyd and Max's levels for a normal distribution."""

UNIT = 2.0**12
"""What the largest magnitude of a row or a column is scaled to. The sum of 64 such squares fits into int32."""

LEAST = 2.0**-100
"""The least that a largest magnitude counts as, so that the factor to :data:`UNIT` is finite."""

ROW_BIAS = 381
"""A row's byte has its sign, and float32's exponent with two more bits, less this number: 1 is 2**-31.5, 127 is 1."""

ROWS_AT, CODES_AT = SCALE_BYTES * GROUP, (SCALE_BYTES + 1) * GROUP
TILE_BYTES = CODES_AT + GROUP * GROUP * TILE_BITS // 8


class TileQuantizer(GroupQuantizer):
    """Scales a tile's rows, rotates its columns at random, and rounds each element to the nearest of four levels.

    The rotation makes a column nearly normal, whatever its elements were. The scale that is sent for it makes the error
    orthogonal to it, and over the rotations that error has a mean of nearly zero, as in EDEN (Vargaftik et al. 2022,
    arXiv 2108.08842). Rows and columns of zeros stay zero. A tile with an element that is not finite decodes to NaN.
    """

    together = GROUP

    def __init__(self) -> None:
        self.bits, self.record_bytes = TILE_BITS, TILE_BYTES // GROUP

    def _quantize(self, x: Tensor, noise: Noise | None, records: Tensor) -> None:
        """Write the scales and the codes of whole tiles. A row's sign is that of its word of noise.

        1. Give all rows the same largest magnitude. A tile that is not finite counts as zeros.
        2. Estimate each row's size, from its squares as shares of their columns' sums. That is the row's scale.
        3. Divide by the rows' scales, which have random signs, and mix the rows.
        4. Round each column, with the outer levels for the elements above its root mean square.
        5. Send ``|y|² / <y, q>`` for a column ``y`` with the levels ``q``, without the factors of the steps before.
        """
        assert noise is not None, "tiles have no error feedback"
        x = x.view(-1, GROUP, GROUP)
        # 1.
        largest = x.abs().amax(2, keepdim=True)
        finite = largest.amax(1, keepdim=True).isfinite()
        largest = largest.where(finite, 0).clamp_(min=LEAST)
        top = largest.amax(1, keepdim=True)
        x = x.where(finite, 0).mul_((largest / UNIT).reciprocal_())  # UNIT / largest may pass through a denormal
        # 2.
        squares, relative = x * x, largest / top
        shares = squares.mul_(UNIT**2 / (_sum(squares, 1) + GROUP).float())
        sizes = _sum(shares, 2)
        del squares, shares
        squared_scales = relative * relative * (sizes.float() * 2.0**-30)
        rows = ((squared_scales.view(torch.int32) >> 22) - 127).clamp_(1, 127)  # half of a logarithm is a root
        rows = (rows + 128 * (noise.groups.view(-1, GROUP, 1) < 0)).where(sizes > 0, 0).to(torch.uint8)
        # 3.
        y = _mixed(x.mul_((relative / _row_scales(rows)).where(sizes > 0, 0)))
        del x
        # 4.
        positive, peak = y > 0, y.abs_().amax(1, keepdim=True).clamp_(min=LEAST)
        squares = y.mul_(UNIT / peak) * y
        energy = _sum(squares, 1).float()
        outer = squares > energy * (1 / GROUP)
        del squares
        codes = (positive == outer).to(torch.uint8).add_(positive, alpha=2)  # the levels' ranks
        # 5.
        overlap = _sum(y.mul_(torch.where(outer, float(OUTER), float(INNER))), 1).clamp_(min=1).float()
        columns = (energy / overlap * peak * 2.0**-30 * top).where(finite, torch.inf).bfloat16()
        parts = columns.view(torch.uint8).flatten(1), rows.flatten(1), pack(codes.flatten(1), TILE_BITS)
        records.copy_(torch.cat(parts, 1).view_as(records))

    def _values(self, records: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the mixed levels times their row's and their column's scale. No product is rounded or denormal."""
        tiles = records.reshape(-1, 1, TILE_BYTES)
        columns, rows = tiles[..., :ROWS_AT].view(torch.bfloat16), _row_scales(tiles[..., ROWS_AT:CODES_AT].mT)
        codes = unpack(tiles[..., CODES_AT:], GROUP * GROUP, TILE_BITS).view(-1, GROUP, GROUP).short()
        levels = (OUTER - INNER) * (codes & 1) + (OUTER + INNER) * (codes >> 1) - OUTER
        scales = rows * columns
        values = scales.masked_fill_(scales.abs() < TINY, 0).mul_(_mixed(levels))
        return values.to(dtype).view(len(records), -1, GROUP)


def plain_quantizer(bits: int) -> GroupQuantizer:
    """Return the plain quantizer for a number of bits."""
    return TileQuantizer() if bits == TILE_BITS else GroupQuantizer(bits)


def _sum(x: Tensor, dim: int) -> Tensor:
    """Return the sum of the integer parts."""
    return x.int().sum(dim, keepdim=True, dtype=torch.int32)


def _row_scales(rows: Tensor) -> Tensor:
    """Return the float32 numbers that rows' bytes stand for."""
    size, sign = rows.int() & 127, rows.int() >> 7
    return ((size + ROW_BIAS) << 21 | sign << 31).where(size > 0, 0).view(torch.float32)


def _mixed(tiles: Tensor) -> Tensor:
    """Return the Hadamard transform of each column. Twice gives 64 times the tiles."""
    for _ in range(6):
        upper, lower = tiles.chunk(2, 1)
        tiles = torch.stack([upper + lower, upper - lower], 2).flatten(1, 2)
    return tiles
