"""Runs the Triton kernels in new processes: in Triton's interpreter, or on a real GPU."""

import warnings

import pytest
import torch

from lightning_slowmo.kernels import SWITCH
from tests.gpu.on_one_card import GPU
from tests.harness import run_trainers

triton = pytest.importorskip("triton")


def on_processes(size, device, function, *arguments):
    """Call ``function(rank, device, kernels, *arguments)`` in new processes: Triton chooses its mode at import."""
    if device == "cuda":
        return GPU(emulated=False).run(size, with_kernels, function, arguments)
    interpreted = {"TRITON_INTERPRET": "1", SWITCH: "triton"}
    return run_trainers(size, with_kernels, None, function, arguments, environment=interpreted, limit=600)


def with_kernels(rank, gpu, function, arguments):
    if gpu is None:  # the fork server may have imported Triton's own functions, such as tl.max, for compilation
        from triton.runtime.interpreter import InterpretedFunction

        for name in ("max", "sum", "zeros", "cdiv"):
            setattr(triton.language, name, InterpretedFunction(getattr(triton.language, name).fn))
        warnings.simplefilter("ignore", RuntimeWarning)  # numpy's, about the values that are not finite
    from lightning_slowmo.quantized.kernels import triton_piece

    return function(rank, gpu.device if gpu else torch.device("cpu"), triton_piece, *arguments)
