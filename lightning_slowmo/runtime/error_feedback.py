"""Finds out whether error feedback diverges with a compressor.

The residual follows e = (e + x) - C(e + x). Unless C is contractive, it grows even when x is zero. The error on one
random vector does not show that: coarse QSGD exceeds the vector once, and may then shrink its own residual.
"""

from copy import deepcopy

import torch
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.optim import Optimizer

from lightning_slowmo.checks import check
from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.compression import Compressor, Uniform

ROUNDS, LONGEST = 15, 2**16
"""The rounds of that recursion that are run, an odd number since a residual may swing back, and its longest vector."""


def residual_growth(compressor: Compressor, optimizer: Optimizer, decay: float = 1.0) -> float:
    """Return the factor by which a random residual of the longest tensor grows in :data:`ROUNDS` rounds without x."""
    length = min(max((p.numel() for group in trainable(optimizer) for p in group), default=0), LONGEST)
    if not length or type(compressor) is Uniform:  # which is known to be contractive
        return 0.0
    generator, growth = torch.Generator().manual_seed(0), 0.0
    e = start = torch.randn(length, generator=generator, dtype=torch.float32, device="cpu")
    try:
        trial = deepcopy(compressor)  # a user's may have state, or draw from the global generator
        with torch.random.fork_rng(devices=[]):
            for _ in range(ROUNDS):
                e = decay * (e - trial.decompress(trial.compress(e, [length], generator), [length]))
                # An overflow shows only that the compressor is made for smaller values.
                if not e.isfinite().all() or not 0.1 < (growth := float(e.norm() / start.norm())) < 1000:
                    break
    except Exception as error:  # it may take only the model's shapes, or its device
        rank_zero_warn(f"A copy of {compressor} cannot be tried on the CPU ({error!r}), so it is assumed contractive.")
    return growth


def _divergence(compressor: Compressor, optimizer: Optimizer, decay: float = 1.0) -> str | None:
    """Return a message if error feedback diverges in the trial; ``decay`` multiplies the residual in each round."""
    # A biased compressor may leave a residual unsent. An unbiased one that keeps its norm adds noise that never fades.
    if residual_growth(compressor, optimizer, decay) < (0.99 if compressor.unbiased else 2):
        return None
    return (
        f"{compressor} is not contractive, so error feedback would diverge. Use a compressor whose error is smaller "
        "than its input, such as RandomK without rescale or QSGD(bits=4, norm='max', bucket=512)"
    )


def require_convergence(compressor: Compressor, optimizer: Optimizer) -> None:
    """Raise ValueError if error feedback diverges, for an algorithm that also works without it."""
    if message := _divergence(compressor, optimizer):
        raise ValueError(f"{message}, or pass error_feedback=False.")


def warn_of_divergence(compressor: Compressor, optimizer: Optimizer, decay: float = 1.0) -> None:
    """Warn if error feedback diverges in the trial, which only approximates this algorithm's messages."""
    if message := _divergence(compressor, optimizer, decay):
        rank_zero_warn(f"{message}.")


def trial_copy(compressor: Compressor) -> Compressor:
    """Return a compressor for an estimate that an algorithm needs. It is a copy, because a user's may have state."""
    try:
        return deepcopy(compressor)
    except TypeError as error:  # such as an open file
        rank_zero_warn(f"{compressor} cannot be copied ({error}), so it is also called on random trial vectors.")
        return compressor


def check_error_feedback(value: object) -> None:
    """Raise ValueError unless the value is valid for an argument ``error_feedback``."""
    check("error_feedback", value, isinstance(value, bool | None), "True, False or None")
