"""The arithmetic of a sync on whole buckets.

``plain.py`` is the interface and the reference, and is what a GPU runs. ``fused.py`` overrides it for float32 on a CPU,
with numba's loops in ``lean_loops.py`` and ``codec_loops.py``. Property tests compare the two. They may round
differently, except in decoding and in APMSqueeze's step: these determine parameters that are identical on all workers,
and so must not use fused multiply-adds or fast-math.

Lean calls ``encode``, ``reduce`` and ``encode_steps`` on a background thread, and ``add_decoded`` and
``merge_progress`` on the training thread. The other compressed algorithms get a ``Codec``, which encodes a vector, with
error feedback if asked, and adds a decoded message to the tensors that need it.
"""

import os
import warnings
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from textwrap import shorten
from types import ModuleType

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import local_tensor, precise
from lightning_slowmo.compression import Compressor
from lightning_slowmo.kernels.codec import FUSED_CODECS
from lightning_slowmo.kernels.plain import SWITCH, Kernels

PLAIN = Kernels()


def kernels_for_messages(optimizer: Optimizer, compressor: Compressor) -> Kernels:
    """Return the kernels for the messages of a compressor; the plain ones, without loading numba, if none is fused."""
    if type(compressor) not in FUSED_CODECS:
        return PLAIN
    return kernels_for([p for group in optimizer.param_groups for p in group["params"]])


def kernels_for(parameters: Sequence[Tensor]) -> Kernels:
    """Return the fused kernels if they serve some of these parameters; else the plain ones."""
    fused = compiled_module(f"{__name__}.fused", parameters)
    return fused.FusedKernels() if fused else PLAIN


def compiled_module(name: str, parameters: Sequence[Tensor]) -> ModuleType | None:
    """Import a module of numba's loops; None unless numba works and some parameters sync in float32 on a CPU.

    Raises:
        ValueError: if :data:`SWITCH` has an unknown value.
    """
    choice = os.environ.get(SWITCH, "")
    if choice not in ("", "plain", "triton"):
        raise ValueError(f"{SWITCH} must be 'plain' or unset, got {choice!r}.")
    if choice == "plain" or not any(p.is_cpu and precise(p.dtype) == torch.float32 for p in parameters):
        return None
    if any(p.requires_grad and type(local_tensor(p)) is not Tensor for p in parameters):
        return None  # the slow state of a tensor subclass may keep its values anywhere
    return _compile(name)


@cache
def _compile(name: str) -> ModuleType | None:
    """Import numba, and compile the kernels or read them from its cache. Whatever fails in that is one warning."""
    failed = "be imported"
    try:
        if find_spec("numba") is None:
            return None
        import_module("numba")
        failed = "compile the kernels"
        from lightning_slowmo.kernels.jit import announcing_compilation, cache_failures

        with announcing_compilation():
            module = import_module(name)
    except Exception as error:
        cause = shorten(f"{type(error).__name__}: {error}", 300)  # the compiler's errors take pages
        warnings.warn(
            f"numba is installed but cannot {failed} ({cause}), so syncs take the slower plain kernels. Upgrade "
            f"numba, or set {SWITCH}=plain.",
            stacklevel=2,
        )
        return None
    if cache_failures:
        warnings.warn(
            f"numba's cache has failed ({cache_failures[0]}), so this process has compiled the kernels itself. If "
            "that recurs, set NUMBA_CACHE_DIR to a writable folder with free space.",
            stacklevel=2,
        )
        cache_failures.clear()
    return module
