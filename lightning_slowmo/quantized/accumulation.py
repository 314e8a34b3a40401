"""Detects gradient accumulation without ``no_sync``, under which the quantized all-reduce rounds a sum repeatedly."""

import weakref
from collections.abc import Iterable
from functools import partial

import torch
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.utils.hooks import RemovableHandle, unserializable_hook


class AccumulationWatch:
    """Warns once if a backward pass adds to an all-reduced gradient whose parameter has not been updated since.

    It watches one matrix per pass. Counting passes between optimizer steps would also report SAM, L-BFGS and the steps
    that a gradient scaler skips.
    """

    def __init__(self) -> None:
        self._handle: RemovableHandle | None = None
        self._reads_left = 8  # each waits for the GPU; only a loop that zeroes its gradients in place needs several

    def watch(self, reduced: Iterable[Tensor]) -> None:
        """Check the next gradient of a matrix among these all-reduced parameters, unless one is watched already."""
        if self._handle is not None or not self._reads_left:
            return
        matrix = next((p for p in reduced if p.dim() > 1 and p.requires_grad and p.grad is not None), None)
        if matrix is not None:
            check = partial(self._before_accumulation, weakref.ref(matrix), matrix._version)
            self._handle = matrix.register_hook(unserializable_hook(check))

    def release(self) -> None:
        """Stop watching the current matrix."""
        if self._handle is not None:
            self._handle.remove()
            self._handle = None

    @torch.compiler.disable
    def _before_accumulation(self, reference: weakref.ref[Tensor], version: int, _: Tensor) -> None:
        self.release()
        matrix = reference()
        if matrix is None or matrix.grad is None or matrix._version != version:
            return
        self._reads_left -= 1
        if matrix.grad.any():
            self._reads_left = 0
            rank_zero_warn(
                "Gradients are accumulated without no_sync, so the quantized all-reduce sends and rounds their sum "
                "after every batch, and the errors add up. Run all but the last batch of a step under model.no_sync(), "
                "fabric.no_backward_sync(model), accelerator.no_sync(model) or, in manual optimization, "
                "optimizer.toggle_model(sync_grad=False)."
            )
