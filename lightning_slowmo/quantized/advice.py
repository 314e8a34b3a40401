"""Warns at the start of training where the quantized all-reduce would cost loss, or would save few bytes.

An optimizer is recognized by its class or by that class's name, also within a wrapper's attributes. Fabric checks those
that are passed to ``setup`` or ``setup_optimizers``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor

from lightning_slowmo.runtime.wrapped_optimizers import is_named, with_members

ORTHOGONALIZING, PRECONDITIONING = ("muon", "scion"), ("soap", "shampoo")
"""The words, in any case, by which the name of a class or of one of its bases marks an optimizer outside torch."""

_SPLUS = re.compile("^(?i:splus)|(?<![A-Z])SPlus")
"""The name of the variant of Shampoo that error feedback helps. LARSPlus and MarsPlus are other optimizers."""

LARGE_MODEL = 1_000_000
"""The number of trained parameters from which it matters that most of them are sent exactly."""


def warn_of_optimizers(optimizers: Iterable[Any], bits: int, error_feedback: bool) -> bool:
    """Warn once if optimizers would magnify the rounding errors, also within wrappers, and return whether they would.

    Both kinds raise a gradient's weak directions to the size of its strong ones. The errors lie in all directions.
    """
    if bits != 4:
        return False
    found = with_members(optimizers)
    preconditioning = [each for each in found if is_named(each, PRECONDITIONING)]
    orthogonalizing = [each for each in found if isinstance(each, torch.optim.Muon) or is_named(each, ORTHOGONALIZING)]
    splus = [each for each in found if any(_SPLUS.search(kind.__name__) for kind in type(each).__mro__)]
    if preconditioning:
        optimizer, action, remedy = preconditioning[-1], "preconditions", "bits=8"
    elif orthogonalizing and not error_feedback:
        optimizer, action, remedy = orthogonalizing[-1], "orthogonalizes", "error_feedback=True or bits=8"
    elif splus and not error_feedback:
        optimizer, action, remedy = splus[-1], "preconditions", "error_feedback=True or bits=8"
    else:
        return False
    rank_zero_warn(
        f"{type(optimizer).__name__} {action} matrices, which magnifies the rounding errors of 4-bit gradients and can "
        f"raise the final loss well above DDP's: give the quantized strategy, callback or hook {remedy}."
    )
    return True


def warn_if_mostly_vectors(parameters: Sequence[Tensor]) -> None:
    """Warn if vectors, which are sent exactly, make up most of a large model's trained parameters."""
    vectors, total = [p.numel() for p in parameters if not is_matrix(p)], sum(p.numel() for p in parameters)
    if total >= LARGE_MODEL and 2 * sum(vectors) > total:
        rank_zero_warn(
            f"The quantized all-reduce sends {sum(vectors) / total:.0%} of this model exactly, because it rounds only "
            f"matrices, and the largest vector has {max(vectors):,} elements: store such a parameter with two "
            "dimensions, such as [n / 64, 64], and flatten it in the forward pass."
        )


def is_matrix(p: Tensor) -> bool:
    """Return whether a tensor has several dimensions, apart from those of size 1."""
    return sum(size > 1 for size in p.shape) > 1
