"""The settings of the quantized all-reduce, which its hooks share with its simulation."""

from dataclasses import dataclass
from typing import NamedTuple

from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.runtime.base import Algorithm


@dataclass(frozen=True)
class QuantizedSettings(Algorithm):
    """How gradients are rounded. :class:`~lightning_slowmo.Quantized` describes the fields."""

    bits: int | None = None
    seed: int = 0
    error_feedback: bool | None = None

    _left_open = "bits", "error_feedback"

    def __post_init__(self) -> None:
        check("bits", self.bits, isinstance(self.bits, int | None) and self.bits in (2, 4, 8, None), "2, 4 or 8")
        check_integer("seed", self.seed, 0)
        check("error_feedback", self.error_feedback, isinstance(self.error_feedback, bool | None), "True or False")
        if self.bits == 2 and self.error_feedback:
            raise ValueError("With bits=2 there is no error feedback: pass error_feedback=False, or take 4 or 8 bits.")


class BitsAlone(NamedTuple):
    """The fields of :class:`QuantizedSettings`, for counting the bytes of a precision that no run has taken."""

    bits: int | None
    seed: int = 0
    error_feedback: bool | None = None
