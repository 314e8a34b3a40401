"""The kernels of the quantized all-reduce.

A *piece* of a bucket computes what lies between the collectives, with a quantizer of groups. The three sets of kernels
decode to the same bits, so ranks may differ in theirs:

* Plain torch has the piece ``piece.py``, which defines the messages, and the quantizers ``groups.py`` and, for 2
  bits, ``tiles.py``.
* numba has ``fused_piece.py`` for float32, and otherwise the plain piece with ``fused_groups.py``. Both call
  ``group_loops.py`` or ``tile_loops.py``, which compute on the vectors of ``vectors.py``.
* Triton has ``triton_piece.py``, ``triton_groups.py`` and ``triton_tiles.py``. To run them on a CPU, slowly, set
  ``SLOWMO_KERNELS=triton`` and ``TRITON_INTERPRET=1``.

``piece_check.py`` compares the last two sets with the first at start-up.
"""

from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from lightning_slowmo.kernels import compiled_module
from lightning_slowmo.quantized.kernels.groups import GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece
from lightning_slowmo.quantized.kernels.piece_check import passes_on_cpu
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS, plain_quantizer


def cpu_kernels(
    parameters: Sequence[Tensor], widths: Collection[int]
) -> tuple[dict[int, GroupQuantizer], dict[torch.dtype, type[Piece]]]:
    """Return the quantizer for each number of bits, and the piece of each dtype that has a fused one."""
    tiled = TILE_BITS in widths
    if compiled_module(f"{__name__}.{'tile' if tiled else 'group'}_loops", parameters):
        from lightning_slowmo.quantized.kernels.fused_groups import fused_quantizer  # imports numba
        from lightning_slowmo.quantized.kernels.fused_piece import FusedPiece

        if passes_on_cpu(FusedPiece, fused_quantizer, tiled):
            return {bits: fused_quantizer(bits) for bits in widths}, {torch.float32: FusedPiece}
    return {bits: plain_quantizer(bits) for bits in widths}, {}
