"""The kernels of the quantized all-reduce.

A *piece* of a bucket computes what lies between the collectives, with a quantizer of groups. The three sets of kernels
decode to the same bits, so ranks may differ in theirs:

* Plain torch has the piece ``piece.py``, which defines the messages, and the quantizer ``groups.py``.
* numba has ``fused_piece.py`` for float32, and otherwise the plain piece with ``fused_groups.py``. Both call
  ``group_loops.py``, which computes on the vectors of ``vectors.py``.
* Triton has ``triton_piece.py`` and ``triton_groups.py``. To run them on a CPU, slowly, set ``SLOWMO_KERNELS=triton``
  and ``TRITON_INTERPRET=1``.

``piece_check.py`` compares the last two sets with the first at start-up.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_slowmo.kernels import compiled_module
from lightning_slowmo.quantized.kernels.groups import GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece
from lightning_slowmo.quantized.kernels.piece_check import passes_on_cpu


def cpu_kernels(parameters: Sequence[Tensor]) -> tuple[type[GroupQuantizer], dict[torch.dtype, type[Piece]]]:
    """Return the quantizer for some parameters, and the piece of each dtype that has a faster one than plain torch."""
    if pieces := compiled_module("lightning_slowmo.quantized.kernels.fused_piece", parameters):
        from lightning_slowmo.quantized.kernels.fused_groups import FusedGroupQuantizer  # imports numba

        if passes_on_cpu(pieces.FusedPiece, FusedGroupQuantizer):
            return FusedGroupQuantizer, {torch.float32: pieces.FusedPiece}
    return GroupQuantizer, {}
