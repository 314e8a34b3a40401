"""Warns at the start of training where the quantized all-reduce would save few bytes, or may cost loss."""

from collections.abc import Mapping, Sequence

from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor

LARGE_MODEL = 1_000_000
"""The number of trained parameters from which it matters that most of them are sent exactly."""


def warn_of_four_bits(bits: int | None, elementwise: Mapping[str, bool]) -> None:
    """Warn if the user or a resumed run has set 4 bits, although an optimizer is not known to be elementwise."""
    if bits == 4 and (name := next((name for name, known in elementwise.items() if not known), None)):
        rank_zero_warn(
            f"This run has bits=4, which raises the final loss if {name} orthogonalizes or preconditions matrices, as "
            "Muon and SOAP do: in that case, pass bits=8 and error_feedback=True."
        )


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
