"""Stochastic quantization of groups of elements, in plain torch: the interface, the reference, and the fallback.

Each group is a *record* of its own, with its scale in bfloat16 and then its packed codes. So records can be divided
among any number of owners by a view, and no method's kernel launches grow with the tensors or the owners.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_slowmo.compression.packing import pack, packed_bytes, unpack

GROUP = 64
"""The number of elements that share a scale."""

STALE = 2
"""An error-feedback residual is dropped if it is more than so many times the bound to which it would be clamped."""

SCALE_BYTES = 2
TINY = torch.finfo(torch.float32).tiny


class Noise(NamedTuple):
    """Random int32 words, from which element i of group g gets the upper 16 bits of ``groups[g] * columns[i]``.

    This is multiply-shift hashing. It makes each element's noise uniform and any two elements' independent, which is
    all that the mean and the covariance of the rounding errors depend on, with one draw per group.

    Attributes:
        groups: a word for each group.
        columns: an odd word for each position in a group.
    """

    groups: Tensor
    columns: Tensor


def padded(tensors: Sequence[Tensor], length: int) -> Tensor:
    """Concatenate the elements of some tensors, and append zeros up to a length."""
    vectors = [t.flatten() for t in tensors]
    return torch.cat([*vectors, vectors[0].new_zeros(length - sum(map(len, vectors)))])


def scatter(x: Tensor, tensors: Sequence[Tensor]) -> None:
    """Invert :func:`padded`: overwrite the tensors with consecutive parts of ``x``."""
    lengths = [t.numel() for t in tensors]
    parts = x[: sum(lengths)].to(tensors[0].dtype).split(lengths)
    torch._foreach_copy_(list(tensors), [part.view_as(t) for part, t in zip(parts, tensors, strict=True)])


def mean_of_rows(rows: Tensor) -> Tensor:
    """Return the mean over the first dimension in float64, where the order of summing float32 values does not show."""
    return rows.sum(0, dtype=torch.float64).mul_(1 / len(rows))


class GroupQuantizer:
    """Rounds each element at random to one of its two nearest levels, so that it is unbiased.

    The levels are ``scale * k * |k|`` for k from ``-s`` to ``s``, and the outermost just reach the group's largest
    magnitude. They are densest near zero, where most elements of a gradient are, and where Adam magnifies an error
    most. A group with an element that is not finite decodes to values that are not finite.

    Records are ``uint8`` tensors of [messages, groups, :attr:`record_bytes`], whose messages need not be adjacent.

    Args:
        bits: the bits per element, 4 or 8.
    """

    together = 1
    """The consecutive groups that are quantized together, and so must have one owner."""

    def __init__(self, bits: int) -> None:
        self.bits, self.s = bits, 2 ** (bits - 1) - 1
        self.record_bytes = SCALE_BYTES + packed_bytes(GROUP, bits)

    def encode(self, tensors: Sequence[Tensor], noise: Noise, records: Tensor) -> None:
        """Overwrite records with the groups of some vectors. Any further records stand for zeros."""
        self._quantize(padded(tensors, len(noise.groups) * GROUP).float(), noise, records)

    def average(self, received: Tensor, noise: Noise, records: Tensor) -> None:
        """Overwrite the records of one message with the mean of several messages."""
        self._quantize(self._mean(received), noise, records)

    def decode(self, records: Tensor, tensors: Sequence[Tensor]) -> None:
        """Overwrite vectors with the first groups. Every implementation and device gives the same bits."""
        scatter(self._values(records, torch.float32).view(-1), tensors)

    def _quantize_with_feedback(self, x: Tensor, residual: Tensor, records: Tensor) -> None:
        """Round ``x`` plus its error-feedback residual to the nearest level, and make the error the next residual.

        The residual is clamped to the gap between the two highest levels that the group has without it. That is twice
        the largest error of such a group, so only the error of a much larger gradient is cut. Well above that bound, as
        after a spike, it is dropped, since the clamp would leave only noise. It is also dropped where ``x`` is zero, so
        that a masked gradient stays zero. An element whose error is not finite keeps its residual.
        """
        x = x.view(-1, GROUP)
        gap = x.abs().amax(1, keepdim=True).nan_to_num_(torch.inf, torch.inf).mul_((2 * self.s - 1) / self.s**2)
        corrected = residual.float()
        corrected.masked_fill_((corrected.abs() > STALE * gap) | (x == 0), 0).clamp_(-gap, gap).add_(x)
        self._quantize(corrected, None, records)
        error = corrected.sub_(self._values(records, torch.float32).view(-1, GROUP))
        torch.where(error.isfinite(), error.to(residual.dtype), residual, out=residual)

    def _quantize(self, x: Tensor, noise: Noise | None, records: Tensor) -> None:
        """Write the scales, and the codes ``floor(t + u) + s``.

        ``t`` interpolates k linearly. ``u`` is uniform, or without noise one half, which gives the nearest level.
        """
        x = x.view(-1, GROUP)
        t = x.abs()
        scale = _rounded_up(t.amax(1, keepdim=True).mul_(1 / self.s**2).clamp_(min=TINY))
        k = t.mul_(scale.reciprocal()).sqrt().floor_()  # of the level below
        t.addcmul_(k, k).add_(k).div_(k.mul_(2).add_(1))  # k + (t - k²) / ((k + 1)² - k²)
        del k
        t.copysign_(x).add_(self.s + 0.5)
        if noise is not None:
            t.add_((noise.groups[:, None] * noise.columns).bitwise_right_shift_(16), alpha=2**-16)  # from -0.5 to 0.5
        codes = t.clamp_(0, 2 * self.s).to(torch.uint8)
        records[..., :SCALE_BYTES] = scale.bfloat16().view(torch.uint8).view(len(records), -1, SCALE_BYTES)
        records[..., SCALE_BYTES:] = pack(codes, self.bits).unflatten(0, records.shape[:2])

    def _mean(self, received: Tensor) -> Tensor:
        return mean_of_rows(self._values(received, torch.float64)).float()

    def _values(self, records: Tensor, dtype: torch.dtype) -> Tensor:
        k = unpack(records[..., SCALE_BYTES:], GROUP, self.bits).short().sub_(self.s)
        return k.mul_(k.abs()).to(dtype).mul_(records[..., :SCALE_BYTES].view(torch.bfloat16))


def _rounded_up(x: Tensor) -> Tensor:
    """Round positive float32 numbers in place, up to those that bfloat16 has. NaN becomes infinity."""
    bits = x.nan_to_num_(torch.inf, torch.inf).view(torch.int32)
    return bits.add_(0xFFFF).bitwise_and_(-0x10000).view(torch.float32)
