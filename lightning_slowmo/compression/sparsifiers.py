"""Sparsifiers: compressors that send a subset of the elements."""

# ruff: noqa: RUF009  (compressors are frozen, so instances are safe defaults)

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import ceil

import torch
from torch import Tensor

from lightning_slowmo.checks import check, check_range
from lightning_slowmo.compression.base import Compressor, Identity, Layout
from lightning_slowmo.compression.packing import decode_indices, encode_indices, index_bytes
from lightning_slowmo.compression.quantizers import Bins, Sign
from lightning_slowmo.compression.segments import to_rows

GROUP_MEMBERS = 16
"""The number of elements that :func:`top_indices` represents by their largest magnitude."""


@dataclass(frozen=True)
class _Sparsifier(Compressor):
    fraction: float = 0.01
    k: int | None = None

    def __post_init__(self) -> None:
        check("fraction", self.fraction, 0 < self.fraction <= 1, "a fraction in (0, 1]")
        check("k", self.k, self.k is None or self.k >= 1, "at least 1")

    def kept(self, length: int) -> int:
        """Return how many elements of a tensor are sent."""
        return min(length, self.k or ceil(self.fraction * length))

    def share(self, length: int) -> float:
        """Return ``k / d``."""
        return self.kept(length) / length if length else 1.0


@dataclass(frozen=True)
class TopK(_Sparsifier):
    """Sends the elements of largest magnitude of each tensor.

    Args:
        fraction: fraction of each tensor that is kept, above 0 and at most 1, rounded up to whole elements.
        k: number of elements kept per tensor; overrides ``fraction``.
        values: compressor for the kept elements, such as ``Cast("bf16")``. Default: uncompressed.

    References:
        Stich, Cordonnier and Jaggi 2018 (arXiv 1809.07599).
    """

    values: Compressor = Identity()

    @property
    def stochastic(self) -> bool:  # type: ignore[override]
        """Whether the compressor of the kept values is stochastic."""
        return self.values.stochastic

    @property
    def _is_dense(self) -> bool:
        """Whether all elements are sent, so that a message is that of ``values``, without indices."""
        return self.fraction == 1 and self.k is None

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        if self._is_dense:
            return self.values._layout(segments, dtype)
        kept = [self.kept(d) for d in segments]
        return [*self.values._layout(kept, dtype), (torch.uint8, index_bytes(sum(segments), sum(kept)))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        if self._is_dense:
            return self.values._encode(x, segments, seed)
        indices = self._indices(x, segments).sort().values
        values = self.values._encode(x[indices], [self.kept(d) for d in segments], seed)
        return [*values, encode_indices(indices, x.numel())]

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        if self._is_dense:
            return self.values._decode(parts, segments)
        kept = [self.kept(d) for d in segments]
        values = self.values._decode(parts[:-1], kept)
        indices = decode_indices(parts[-1], sum(segments), sum(kept))
        return values.new_zeros(sum(segments)).index_copy_(0, indices, values)

    def _indices(self, x: Tensor, segments: Sequence[int]) -> Tensor:
        parts = zip(x.split(segments), accumulate(segments, initial=0), strict=False)
        return torch.cat([top_indices(part, self.kept(len(part))) + begin for part, begin in parts])


@dataclass(frozen=True)
class SignTopK(TopK):
    """Sends the signs of the largest elements of each tensor, times their mean magnitude: SQuARM-SGD's compressor.

    Args:
        fraction: fraction of each tensor that is kept, above 0 and at most 1, rounded up to whole elements. With 1,
            the message is that of :class:`Sign`.
        k: number of elements kept per tensor; overrides ``fraction``.

    References:
        Basu, Data, Karakus and Diggavi 2019 (arXiv 1906.02367); Singh, Data, George and Diggavi 2020
        (arXiv 2005.07041).
    """

    values: Compressor = field(default=Sign(), init=False, repr=False)


@dataclass(frozen=True)
class ChunkedTopK(TopK):
    """Sends the largest elements of each chunk of a tensor.

    Args:
        k: number of elements kept per chunk; a shorter chunk is sent whole.
        values: compressor for the kept elements of each tensor. Default: 2 bits, as in SparseLoCo.
        chunk: number of consecutive elements in a chunk, 1 to 65536; the last one of a tensor may be shorter.

    References:
        SparseLoCo (arXiv 2508.15706).
    """

    fraction: float = field(default=1.0, init=False, repr=False)
    k: int = 64
    values: Compressor = Bins()
    chunk: int = 4096

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range("chunk", self.chunk, 1, 65536)

    def kept(self, length: int) -> int:
        """Return how many elements of a tensor are sent."""
        return length // self.chunk * min(self.k, self.chunk) + min(self.k, length % self.chunk)

    def _indices(self, x: Tensor, segments: Sequence[int]) -> Tensor:
        chunks = to_rows(x.abs(), segments, self.chunk, fill=-1)
        indices = to_rows(torch.arange(x.numel(), device=x.device), segments, self.chunk, fill=-1)
        kept = indices.gather(1, chunks.topk(min(self.k, self.chunk)).indices)
        return kept[kept >= 0]


@dataclass(frozen=True)
class RandomK(_Sparsifier):
    """Sends random elements of each tensor, and the seed from which receivers regenerate their indices.

    Args:
        fraction: fraction of each tensor that is kept, above 0 and at most 1, rounded up to whole elements.
        k: number of elements kept per tensor; overrides ``fraction``.
        rescale: multiply the kept elements by ``d / k``: unbiased, but not contractive unless more than half is kept.
        values: compressor for the kept elements, such as ``QSGD(norm="max")``. Default: uncompressed.

    References:
        Stich, Cordonnier and Jaggi 2018 (arXiv 1809.07599); Wangni et al. 2018 (arXiv 1710.09854).
    """

    rescale: bool = False
    values: Compressor = Identity()

    stochastic = True

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether kept elements are scaled up, and ``values`` is unbiased."""
        return self.rescale and self.values.unbiased

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        return [(torch.int64, 1), *self.values._layout([self.kept(d) for d in segments], dtype)]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        sent = torch.tensor([seed], device=x.device)
        kept = x[self._indices(sent, segments)[0]]
        values_seed = seed and seed + 1  # rounding must be independent of the selection
        return sent, *self.values._encode(kept, [self.kept(d) for d in segments], values_seed)

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        indices, gain = self._indices(parts[0], segments)
        values = self.values._decode(parts[1:], [self.kept(d) for d in segments])
        values = values * gain if self.rescale else values
        return values.new_zeros(sum(segments)).index_copy_(0, indices, values)

    def _indices(self, seed: Tensor, segments: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Draw one index from each of k strata of a tensor, at a random offset: each has probability k / d."""
        # Use the CPU: different GPU models generate different random streams.
        generator = torch.Generator().manual_seed(int(seed))
        d, k = torch.tensor([segments, [self.kept(d) for d in segments]])
        shift = (torch.rand(len(d), generator=generator, dtype=torch.float64) * d).long()
        table = torch.stack([d, k, shift, d.cumsum(0) - d, k.cumsum(0) - k])
        d, k, shift, begin, first = table.repeat_interleave(k, dim=1)
        j = torch.arange(len(k)) - first
        low, high = j * d // k, (j + 1) * d // k
        index = low + (torch.rand(len(k), generator=generator, dtype=torch.float64) * (high - low)).long()
        return (begin + (index + shift) % d).to(seed.device), (d / k).to(seed.device)


def top_indices(x: Tensor, k: int) -> Tensor:
    """Return the indices of the ``k`` elements of largest magnitude, in any order."""
    x, m = x.abs(), x.numel() // GROUP_MEMBERS
    if m <= 2 * k:
        return x.topk(k, sorted=False).indices
    # The k-th largest maximum of m groups is at most the k-th largest element, and leaves few elements to sort.
    threshold = x[: GROUP_MEMBERS * m].view(-1, m).amax(0).topk(k, sorted=False).values.amin()
    candidates = (x >= threshold).nonzero().view(-1)
    return candidates[x[candidates].topk(k, sorted=False).indices]
