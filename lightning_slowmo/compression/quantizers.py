"""Quantizers: compressors that send every element with fewer bits."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from lightning_slowmo.checks import check, check_choice, check_range
from lightning_slowmo.communication.buckets import on_device
from lightning_slowmo.compression.base import Compressor, Layout, compute_dtype
from lightning_slowmo.compression.packing import pack, packed_bytes, unpack
from lightning_slowmo.compression.segments import from_rows, row_counts, row_lengths, sqrt_row_lengths, to_rows

WIDTHS = (1.596, 1.224, 0.6508, 0.3534, 0.1932, 0.1055, 0.0573, 0.0309)
"""Step sizes with the least squared error for a standard normal distribution, for 1 to 8 bits."""


@dataclass(frozen=True)
class QSGD(Compressor):
    """Unbiased stochastic rounding to ``2 s + 1`` equidistant levels between minus and plus the norm of a bucket.

    ``Q(x) = |x| / s * floor(s x / |x| + u)`` with ``u`` uniform in [0, 1). The expected squared error of a bucket of
    ``d`` elements is at most ``min(d / s^2, sqrt(d) / s) |x|_2^2``.

    Args:
        bits: bits per element, sign included, 2 to 16: ``s = 2**(bits - 1) - 1``.
        levels: ``s`` itself, 1 to 32767; overrides ``bits``.
        bucket: number of elements that share a norm, 1 to 65536. Buckets do not cross tensors. Default: ``s**2``,
            rounded up to a power of two, within 64 and 4096.
        norm: ``"l2"``, as in the paper, or ``"max"``, the largest magnitude, as in the paper's experiments, which has
            less variance in large buckets. Prefer ``"max"`` with ``bucket=512`` at 4 bits or less.
        contractive: divide by ``1 + min(d / s^2, sqrt(d) / s)``, as CHOCO-SGD requires: biased, but contractive.

    References:
        Alistarh et al. 2017 (arXiv 1610.02132); Koloskova, Stich and Jaggi 2019 (arXiv 1902.00340) for the division.
    """

    bits: int = 4
    levels: int | None = None
    bucket: int | None = None
    norm: Literal["l2", "max"] = "l2"
    contractive: bool = False

    def __post_init__(self) -> None:
        check_range("bits", self.bits, 2, 16)
        check_range("levels", self._s, 1, 32767)
        check_range("bucket", self._width, 1, 65536)
        check_choice("norm", self.norm, ("l2", "max"))

    stochastic = True

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """True unless ``contractive``."""
        return not self.contractive

    @property
    def _s(self) -> int:
        return 2 ** (self.bits - 1) - 1 if self.levels is None else self.levels

    @property
    def _width(self) -> int:
        return min(max(1 << (self._s**2 - 1).bit_length(), 64), 4096) if self.bucket is None else self.bucket

    @property
    def _code_bits(self) -> int:
        return (2 * self._s).bit_length()

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        buckets = sum(row_counts(segments, self._width))
        return [(compute_dtype(dtype), buckets), (torch.uint8, packed_bytes(sum(segments), self._code_bits))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        s, buckets = self._s, to_rows(x, segments, self._width)
        norm = buckets.abs().amax(-1) if self.norm == "max" else buckets.norm(dim=-1)
        norm.clamp_(min=torch.finfo(norm.dtype).tiny)
        levels = buckets.div_(norm[..., None]).mul_(s).add_(0.5)
        if seed is not None:  # without noise, this rounds to the nearest level
            levels.view(-1).add_(self._noise(levels.numel(), seed, x.device), alpha=2**-16)
        codes = levels.floor_().clamp_(-s, s).add_(s).to(torch.uint8 if s < 128 else torch.int32)
        return self._contracted(norm, segments), pack(from_rows(codes, segments), self._code_bits)

    @staticmethod
    def _noise(count: int, seed: int, device: torch.device) -> Tensor:
        """Return 16 random bits for each element of the padded buckets, as signed integers."""
        generator = torch.Generator(device).manual_seed(seed)
        words = torch.empty(-(-count // 4), dtype=torch.int64, device=device)
        return words.random_(-(2**63), None, generator=generator).view(torch.int16)[:count]

    def _contracted(self, norm: Tensor, segments: Sequence[int]) -> Tensor:
        """Return the norms that are sent."""
        if not self.contractive:
            return norm
        d = row_lengths((tuple(segments),), self._width, 0, norm.device).to(norm.dtype)
        return norm / (1 + torch.minimum(d / self._s**2, d.sqrt() / self._s))

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        norm, packed = parts
        codes = to_rows(unpack(packed, sum(segments), self._code_bits), segments, self._width)
        return from_rows(codes.to(norm.dtype).sub_(self._s).mul_(norm[..., None] / self._s), segments)


@dataclass(frozen=True)
class Uniform(Compressor):
    """Deterministic uniform quantizer with a level at zero, for use with error feedback.

    ``Q(x) = w round(x / w)``, clipped to ``2**bits - 1`` levels, so zeros stay exactly zero. The step size ``w`` is
    proportional to the root mean square of a bucket and optimal for normally distributed values, whose relative squared
    error is 19, 4.7 and 1.3 % at 2, 3 and 4 bits. The error never exceeds the norm of the input. With one bit there is
    no level at zero: the levels are ``-w / 2`` and ``w / 2``.

    Args:
        bits: bits per element, 1 to 8.
        bucket: number of elements that share a step size, 1 to 512. Buckets do not cross tensors.
        fit_range: whether the step size shrinks until the outermost level is the bucket's largest magnitude, if it lies
            beyond that. This matters for short buckets: at 3 bits, a single element is otherwise sent 30 % too large.

    References:
        Max 1960, "Quantizing for Minimum Distortion", Table II.
    """

    bits: int = 3
    bucket: int = 512
    fit_range: bool = False

    def __post_init__(self) -> None:
        check_range("bits", self.bits, 1, 8)
        check_range("bucket", self.bucket, 1, 512)
        check("fit_range", self.fit_range, isinstance(self.fit_range, bool), "True or False")

    @property
    def _zero(self) -> float:
        """The zero point; codes range from 0 to twice this value."""
        return 2 ** (self.bits - 1) - 1 if self.bits > 1 else 0.5

    @property
    def _width(self) -> float:
        """The step size over the root mean square."""
        return WIDTHS[self.bits - 1]

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        buckets = sum(row_counts(segments, self.bucket))
        return [(compute_dtype(dtype), buckets), (torch.uint8, packed_bytes(sum(segments), self.bits))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        rows = to_rows(x, segments, self.bucket)
        w, codes = self.codes(rows, sqrt_row_lengths((tuple(segments),), self.bucket, 0, x.device))
        return w, pack(from_rows(codes, segments), self.bits)

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        w, packed = parts
        codes = to_rows(unpack(packed, sum(segments), self.bits), segments, self.bucket)
        return from_rows(self.values(w, codes), segments)

    def codes(self, rows: Tensor, sqrt_lengths: Tensor, out: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the step size and codes of each row, overwriting ``rows``; ``sqrt_lengths`` excludes padding."""
        w = torch.linalg.vector_norm(rows, dim=-1).div_(sqrt_lengths).mul_(self._width)
        if self.fit_range:
            w = torch.minimum(w, _largest_magnitudes(rows).div_(self._zero))
        # A whole row, because a CPU does not vectorize an operator in which two arguments are broadcast.
        offset = on_device((self._zero + 0.5,) * rows.shape[-1], rows.device, rows.dtype)
        torch.addcdiv(offset, rows, w.clamp(min=torch.finfo(w.dtype).tiny)[..., None], out=rows)
        rows.clamp_(0, 2 * self._zero + 0.5)
        codes = torch.empty_like(rows, dtype=torch.uint8) if out is None else out
        codes.view(torch.int8).copy_(rows.short() if self.bits == 8 else rows)  # three times as fast as to uint8
        return w, codes

    def values(self, w: Tensor, codes: Tensor, out: Tensor | None = None) -> Tensor:
        """Dequantize the result of :meth:`codes`, into ``out`` if it is given."""
        levels = (codes.view(torch.int8) if codes.dtype == torch.uint8 else codes) - self._zero  # 8 bits wrap around
        return torch.mul(levels, w[..., None], out=w.new_empty(codes.shape) if out is None else out)


THREE_BITS = Uniform(bits=3, fit_range=True)
"""The quantizer of ``lean``."""


def _largest_magnitudes(rows: Tensor) -> Tensor:
    if rows.is_cpu:  # two reductions are faster there than the norm, or than allocating the absolute values
        return torch.maximum(rows.amax(-1), -rows.amin(-1))
    return torch.linalg.vector_norm(rows, torch.inf, -1)


@dataclass(frozen=True)
class Unclipped(Uniform):
    """:class:`Uniform` with the outermost level at a bucket's largest magnitude, for use without error feedback."""

    fit_range: bool = True

    @property
    def _width(self) -> float:
        return self.bucket**0.5 / self._zero  # no element exceeds the norm


@dataclass(frozen=True)
class Cast(Compressor):
    """Rounds every element to a narrower dtype.

    Args:
        to: ``"bf16"``, ``"fp16"`` or ``"int8"``. ``"fp16"`` overflows to infinity above 65504. ``"int8"`` sends
            ``round(127 x / m)`` and the largest magnitude ``m`` of each bucket.
        bucket: number of elements that share a scale, 1 to 65536; for ``"int8"`` only.
    """

    to: Literal["bf16", "fp16", "int8"] = "bf16"
    bucket: int = 512

    def __post_init__(self) -> None:
        check_choice("to", self.to, ("bf16", "fp16", "int8"))
        check_range("bucket", self.bucket, 1, 65536)

    @property
    def _int8(self) -> QSGD:
        return QSGD(levels=127, bucket=self.bucket, norm="max")

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        if self.to == "int8":
            return self._int8._layout(segments, dtype)
        return [(torch.bfloat16 if self.to == "bf16" else torch.float16, sum(segments))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        return self._int8._encode(x, segments, None) if self.to == "int8" else [x]

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        return self._int8._decode(parts, segments) if self.to == "int8" else parts[0]


@dataclass(frozen=True)
class Sign(Compressor):
    """Sends one bit for each element and one scale for each tensor: ``C(x) = scale * sign(x)`` with ``sign(0) = 1``.

    Args:
        scale: ``"l1"`` for ``|x|_1 / d``, which minimizes the error, or ``"l2"`` for ``|x|_2 / sqrt(d)``, which
            keeps the norm, as 1-bit Adam does. Use ``"l2"`` with error feedback only: for sparse vectors the error
            exceeds the vector.

    References:
        Bernstein et al. 2018 (arXiv 1802.04434); Karimireddy et al. 2019 (arXiv 1901.09847); Tang et al. 2020
        (arXiv 2008.11343).
    """

    scale: Literal["l1", "l2"] = "l1"

    def __post_init__(self) -> None:
        check_choice("scale", self.scale, ("l1", "l2"))

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        return [(compute_dtype(dtype), len(segments)), (torch.uint8, packed_bytes(sum(segments), 1))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        parts = (x.abs() if self.scale == "l1" else x.square()).split(list(segments))
        means = torch.stack([part.sum() / max(len(part), 1) for part in parts])
        return means if self.scale == "l1" else means.sqrt(), pack((x >= 0).view(torch.uint8), 1)

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        scale, packed = parts
        signs = unpack(packed, sum(segments), 1).view(torch.int8).mul_(2).sub_(1).to(scale.dtype)
        torch._foreach_mul_(signs.split(list(segments)), scale.unbind())
        return signs


@dataclass(frozen=True)
class Bins(Compressor):
    """Sends the bin index of every element and, per tensor, the mean of each bin.

    A tensor of mean ``mu`` and standard deviation ``sigma`` has ``b = 2**bits`` bins of width ``w = reach * sigma / b``
    around ``mu + (i - b / 2) * w``, i = 0 ... b - 1. The outer bins also take all outliers.

    Args:
        bits: bits per element, 1 to 8.
        reach: total width of the bins in standard deviations, above 0.

    References:
        The quantizer in the code of SparseLoCo (arXiv 2508.15706) and MuLoCo (arXiv 2505.23725).
    """

    bits: int = 2
    reach: float = 6.0

    def __post_init__(self) -> None:
        check_range("bits", self.bits, 1, 8)
        check("reach", self.reach, self.reach > 0, "a number above 0")

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        means = len(segments) << self.bits
        return [(compute_dtype(dtype), means), (torch.uint8, packed_bytes(sum(segments), self.bits))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        b, x, d = 2**self.bits, x.double(), on_device(tuple(segments), x.device)
        segment_ids = torch.repeat_interleave(d, output_size=len(x))
        centred = x - (_sums(x, segment_ids, len(d)) / d)[segment_ids]
        sigma = (_sums(centred**2, segment_ids, len(d)) / (d - 1).clamp(min=1)).sqrt()
        w = torch.where(sigma > 0, self.reach * sigma / b, 1)
        i = (centred / w[segment_ids] + b / 2).round().clamp(0, b - 1).long()
        bins = segment_ids * b + i
        means = _sums(x, bins, len(d) * b) / _sums(torch.ones_like(x), bins, len(d) * b).clamp(min=1)
        return means, pack(i.byte(), self.bits)

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        means, packed = parts
        segment_ids = torch.repeat_interleave(on_device(tuple(segments), means.device), output_size=sum(segments))
        return means[(segment_ids << self.bits) + unpack(packed, sum(segments), self.bits)]


def _sums(x: Tensor, indices: Tensor, count: int) -> Tensor:
    """Return ``torch.bincount(indices, x, count)``, for which GPUs have no deterministic algorithm."""
    return x.new_zeros(count).index_add_(0, indices, x)
