"""QSGD, the sign and top-k for float32 on a CPU. A message is decoded straight into the tensors that it is added to."""

from abc import abstractmethod
from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.compression import QSGD, Compressor, Sign, TopK
from lightning_slowmo.compression.base import draw_seed
from lightning_slowmo.compression.packing import decode_indices, encode_indices, packed_bytes
from lightning_slowmo.compression.segments import row_counts
from lightning_slowmo.compression.sparsifiers import GROUP_MEMBERS, top_indices
from lightning_slowmo.kernels import codec_loops as loops
from lightning_slowmo.kernels.addresses import addresses_of, is_in_host_memory
from lightning_slowmo.kernels.codec import FUSED_CODECS, Codec, Decoded


def fused_codec(compressor: Compressor, segments: Sequence[int], dtype: torch.dtype) -> Codec:
    """Return the fused codec of a compressor, or the plain one if it has none."""
    name = FUSED_CODECS.get(type(compressor))
    if name and isinstance(compressor, TopK) and compressor._is_dense:
        return fused_codec(compressor.values, segments, dtype)
    has_wide_codes = isinstance(compressor, QSGD) and compressor._code_bits > 8
    if name is None or has_wide_codes or dtype is not torch.float32 or not any(segments):
        return Codec(compressor, segments, dtype)
    return globals()[name](compressor, segments, dtype)


class _Compact(Decoded):
    """A vector that is not written out unless someone asks for it."""

    def __init__(self, segments: Sequence[int]) -> None:
        self._segments, self._lengths = segments, np.array(segments, np.int64)

    @abstractmethod
    def _write(self, addresses: np.ndarray, out: Tensor) -> None:
        """Overwrite a plain array."""

    @abstractmethod
    def _add(self, addresses: np.ndarray, alpha: float) -> None:
        """Add a multiple of the values to the segments at these addresses."""

    def vector(self) -> Tensor:
        out = torch.empty(sum(self._segments), dtype=torch.float32, device="cpu")
        self.write_to(out)
        return out

    def write_to(self, out: Tensor) -> None:
        if (addresses := addresses_of(self._segments, out)) is None:
            super().write_to(out)
        else:
            self._write(addresses[0], out)

    def add_to(self, target: Tensor | Bucket, alpha: float = 1) -> None:
        if (addresses := addresses_of(self._segments, target)) is None:
            super().add_to(target, alpha)
        else:
            self._add(addresses[0], alpha)


class _Levels(_Compact):
    """The values ``(code - zero) * step``, with a step for each ``width`` elements of a segment."""

    def __init__(
        self, segments: Sequence[int], packed: Tensor, bits: int, zero: float, steps: np.ndarray, width: int
    ) -> None:
        super().__init__(segments)
        self._packed = packed  # which the loops know only by its address
        self._levels = (packed.data_ptr(), sum(segments), bits), np.empty(width, np.uint8), zero, steps, width

    def _write(self, addresses: np.ndarray, out: Tensor) -> None:
        loops.dequantize(*self._levels, addresses, self._lengths, 1, True)

    def _add(self, addresses: np.ndarray, alpha: float) -> None:
        loops.dequantize(*self._levels, addresses, self._lengths, alpha, False)


class _Sparse(_Compact):
    """Some values at increasing indices, and zeros elsewhere."""

    def __init__(self, segments: Sequence[int], indices: Tensor, values: Tensor) -> None:
        super().__init__(segments)
        self._indices, self._kept = indices, values

    def _write(self, addresses: np.ndarray, out: Tensor) -> None:
        out.zero_().index_copy_(0, self._indices, self._kept)

    def _add(self, addresses: np.ndarray, alpha: float) -> None:
        loops.add_sparse(self._indices.numpy(), self._kept.numpy(), addresses, self._lengths, alpha)


class _FusedCodec(Codec):
    """A codec with compiled loops. Vectors and messages that these cannot access take the plain one."""

    @abstractmethod
    def _parts(self, x: Tensor, seed: int | None) -> Sequence[Tensor]:
        """Do as ``Compressor._encode`` with a plain array."""

    @abstractmethod
    def _decoded(self, parts: Sequence[Tensor]) -> Decoded:
        """Do as ``Compressor._decode``."""

    @cached_property
    def _lengths(self) -> np.ndarray:
        return np.array(self.segments, np.int64)

    def _compress(self, x: Tensor, generator: torch.Generator | None) -> Tensor:
        if addresses_of(self.segments, x) is None or (self.compressor.stochastic and generator is None):
            return super()._compress(x, generator)
        return self.compressor._joined(self._parts(x, draw_seed(generator)), self.segments, self.dtype)

    def decode(self, message: Tensor) -> Decoded:
        if not is_in_host_memory(message):
            return super().decode(message)
        return self._decoded(self.compressor._split(message, self.segments, self.dtype))

    def mean(self, messages: Tensor, scratch: Tensor | None = None) -> Tensor:
        if scratch is None or not is_in_host_memory(messages):
            return super().mean(messages)
        self.decode(messages[0]).write_to(scratch)
        for message in messages[1:]:
            self.decode(message).add_to(scratch)
        return scratch.div_(len(messages))


class _QSGD(_FusedCodec):
    compressor: QSGD

    def _parts(self, x: Tensor, seed: int | None) -> Sequence[Tensor]:
        qsgd, width = self.compressor, self.compressor._width
        norms = np.empty(sum(row_counts(self.segments, width)), np.float32)
        noise, (packed, wire) = _noise(len(norms) * width, seed or 0), _empty_codes(len(x), qsgd._code_bits)
        scratch = np.empty(width, np.uint8)
        loops.qsgd(x.data_ptr(), self._lengths, width, qsgd._s, qsgd.norm == "l2", noise, norms, wire, scratch)
        return qsgd._contracted(torch.from_numpy(norms), self.segments), packed

    def _decoded(self, parts: Sequence[Tensor]) -> Decoded:
        (norms, packed), qsgd = parts, self.compressor
        return _Levels(self.segments, packed, qsgd._code_bits, qsgd._s, (norms / qsgd._s).numpy(), qsgd._width)


class _Sign(_FusedCodec):
    compressor: Sign

    def _parts(self, x: Tensor, seed: int | None) -> Sequence[Tensor]:
        scales, (packed, wire) = np.empty(len(self.segments), np.float32), _empty_codes(len(x), 1)
        scratch = np.empty(loops.TILE, np.uint8)
        loops.sign(x.data_ptr(), self._lengths, self.compressor.scale == "l2", scales, wire, scratch)
        return torch.from_numpy(scales), packed

    def _decoded(self, parts: Sequence[Tensor]) -> Decoded:
        scales, packed = parts
        steps = (2 * scales).numpy().repeat(row_counts(self.segments, loops.TILE))
        return _Levels(self.segments, packed, 1, 0.5, steps, loops.TILE)


class _TopK(_FusedCodec):
    compressor: TopK

    @cached_property
    def _kept(self) -> list[int]:
        return [self.compressor.kept(length) for length in self.segments]

    def _parts(self, x: Tensor, seed: int | None) -> Sequence[Tensor]:
        segments = zip(x.split(list(self.segments)), self._kept, accumulate(self.segments, initial=0), strict=False)
        indices = torch.from_numpy(np.concatenate([_top_indices(part, k) + start for part, k, start in segments]))
        return [*self.compressor.values._encode(x[indices], self._kept, seed), encode_indices(indices, len(x))]

    def _decoded(self, parts: Sequence[Tensor]) -> Decoded:
        values = self.compressor.values._decode(parts[:-1], self._kept).float()
        return _Sparse(self.segments, decode_indices(parts[-1], sum(self.segments), sum(self._kept)), values)


def _top_indices(x: Tensor, k: int) -> np.ndarray:
    """Return the indices of ``top_indices``, in increasing order. It also breaks ties as that function does."""
    bits, groups = x.numpy().view(np.int32), len(x) // GROUP_MEMBERS
    if groups <= 2 * k:
        return np.sort(top_indices(x, k).numpy())
    maxima = np.empty(groups, np.int32)
    loops.group_maxima(bits, GROUP_MEMBERS, maxima)
    threshold = np.partition(maxima, groups - k)[groups - k]
    chosen = np.empty(np.count_nonzero(maxima >= threshold), np.int64)
    found = np.empty(GROUP_MEMBERS * (len(chosen) + 1), np.int64)
    candidates = found[: loops.at_least(bits, GROUP_MEMBERS, maxima, threshold, chosen, found)]
    magnitudes = bits[candidates] & loops.MAGNITUDE
    is_kept = magnitudes >= np.partition(magnitudes, -k)[-k]
    if np.count_nonzero(is_kept) == k:
        return candidates[is_kept]
    return np.sort(candidates[torch.from_numpy(magnitudes.view(np.float32)).topk(k, sorted=False).indices.numpy()])


def _empty_codes(count: int, bits: int) -> tuple[Tensor, loops.Wire]:
    """Return the bytes into which the loops pack codes, and how they are told of them."""
    packed = torch.zeros(packed_bytes(count, bits), dtype=torch.uint8, device="cpu")
    return packed, (packed.data_ptr(), count, bits)


def _noise(count: int, seed: int) -> np.ndarray:
    """Return the numbers of ``QSGD._noise`` on a CPU, and a few more."""
    words = np.empty(-(-count // 1248) * 624, np.uint32)
    loops.mersenne_twister(seed, np.empty(1248, np.uint32), words)
    return words.view(np.int16)
