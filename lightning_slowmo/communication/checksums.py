"""Checksums and norms, with which workers compare tensors of any dtype and find non-finite values.

torch converts a whole tensor before it reduces it in a wider dtype, so such reductions go tile by tile.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import cache, partial, reduce
from hashlib import sha256, shake_128
from math import isfinite
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter

from lightning_slowmo.communication.buckets import fetched, precise, wait_for
from lightning_slowmo.communication.layout import consecutive, local_shard
from lightning_slowmo.communication.packed_weights import readable_parts

TILE, TILE_ON_GPU = 2**18, 2**22
"""The number of elements that are converted at once."""

HASHED_BYTES = 2**22
"""The bytes that are hashed at once. It is the same on all devices, because the checksum depends on it."""

ODD = 0x5851F42D4C957F2D
"""The base in which the hashes of a tensor's tiles are the digits of its checksum."""

WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Integer dtypes by size in bytes."""


def launch_numbers(scalars: Sequence[Tensor]) -> Callable[[], list[Any]]:
    """Copy scalar tensors to the CPU, once per dtype, and return a function that waits for their values."""
    kinds: dict[tuple[torch.dtype, torch.device], list[Tensor]] = {}
    for t in scalars:
        kinds.setdefault((t.dtype, t.device), []).append(t)
    copies = {kind: fetched(torch.stack(alike)) for kind, alike in kinds.items()}

    def result() -> list[Any]:
        values = {kind: iter(wait().tolist()) for kind, wait in copies.items()}
        return [next(values[t.dtype, t.device]) for t in scalars]

    return result


def checksums(tensors: Iterable[Tensor]) -> Tensor:
    """Return a checksum of each tensor's elements, whatever its device and memory layout.

    It is a multilinear hash: the sum of all 32-bit words, each times a pseudo-random number, modulo 2^64. So tensors
    that differ collide only by chance, however alike they are, and a GPU computes it without a copy to the host.
    """
    wait = launch_checksums(tensors)
    return wait()


def launch_checksums(tensors: Iterable[Tensor]) -> Callable[[], Tensor]:
    """Launch the computation of :func:`checksums`, and return a function that waits for them."""
    hashes_of = partial(_hashes, _Widener(), cache(_multipliers_on))  # neither stays on a GPU
    totals: dict[int, Tensor] = {}
    alike: dict[Hashable, list[tuple[int, Tensor]]] = {}  # small tensors, which share their kernels
    for index, t in enumerate(tensors):
        if _is_small(t):
            alike.setdefault((t.shape, t.dtype, t.device), []).append((index, t.detach()))
        else:
            totals[index] = _checksum(t, hashes_of)
    for members in alike.values():
        for run in consecutive([t.nbytes for _, t in members], HASHED_BYTES):
            indices, batch = zip(*members[run.start : run.stop], strict=True)
            rows = torch.stack(batch).contiguous().view(len(batch), -1)
            totals |= zip(indices, hashes_of(rows.view(torch.int32)).unbind(), strict=True)
    return _launch_folded([totals[index] for index in range(len(totals))])


def _is_small(t: Tensor) -> bool:
    """Return whether a tensor is plain, and its memory is one tile of whole 32-bit words."""
    is_plain = type(t) in (Tensor, Parameter) and t.layout is torch.strided and t.dtype in (torch.float32, torch.int64)
    return is_plain and 0 < t.nbytes <= HASHED_BYTES and local_shard(t) is t


def stored_checksums(tensors: Iterable[Tensor]) -> Tensor:
    """Return the checksums that checkpoints store. They depend only on the sums of rows and of columns."""
    widen = _Widener()
    wait = _launch_folded([_stored_checksum(t, widen) for t in tensors])
    return wait()


def _launch_folded(totals: Sequence[Tensor]) -> Callable[[], Tensor]:
    wait = launch_numbers(totals)

    def result() -> Tensor:
        sums = torch.tensor(wait(), dtype=torch.int64)
        return (sums ^ sums >> 32) % 2**52  # exact in float64; the fold keeps the high bits

    return result


def _tiles(x: Tensor, most: int | None = None) -> Iterator[tuple[Tensor, int, int]]:
    """Cut a tensor, as a matrix, into tiles; yield each with its first row and column. A vector is one row."""
    most = most or (TILE_ON_GPU if x.is_cuda else TILE)
    x = x.reshape(1, x.numel()) if x.dim() < 2 or not x.numel() else x
    height = max(1, most // max(1, x.shape[1:].numel()))
    for row, band in enumerate(x.split(height)):
        for column, tile in enumerate(band.flatten(1).split(most, 1)):
            yield tile, row * height, column * most


class _Widener:
    """Converts one tile after another to int64 in the same memory, since page faults take longer than a hash."""

    def __init__(self) -> None:
        self._memory: Tensor | None = None

    def __call__(self, tile: Tensor) -> Tensor:
        if self._memory is None or len(self._memory) < tile.numel() or self._memory.device != tile.device:
            self._memory = tile.new_empty(tile.numel(), dtype=torch.int64)
        return self._memory[: tile.numel()].view(tile.shape).copy_(tile)


def _checksum(t: Tensor, hashes_of: Callable[[Tensor], Tensor]) -> Tensor:
    parts = (x.view(WORDS[x.itemsize]) for x in readable_parts(t))
    hashes = (hashes_of(_words(tile)) for x in parts for tile, _, _ in _tiles(x, HASHED_BYTES // x.itemsize))
    return reduce(lambda total, digit: digit.add(total, alpha=ODD), hashes)


def _words(tile: Tensor) -> Tensor:
    """Return the memory of a tile as a vector of 32-bit words."""
    raw = tile.contiguous().as_strided([tile.numel()], [1]).view(torch.uint8)
    if len(raw) % 4 or raw.storage_offset() % 4:
        raw = torch.cat([raw, raw.new_zeros(-len(raw) % 4)])
    return raw.view(torch.int32)


def _hashes(widen: _Widener, multipliers_on: Callable[[torch.device, int], Tensor], rows: Tensor) -> Tensor:
    """Return the dot product of the multipliers with a vector of 32-bit words, or with each row of a matrix of them."""
    words, length = widen(rows), rows.shape[-1]
    multipliers = multipliers_on(words.device, 1 << max(length - 1, 0).bit_length())[:length]
    return words @ multipliers if words.is_cpu else words.mul_(multipliers).sum(-1)  # cuBLAS has no integers


def _multipliers_on(device: torch.device, count: int) -> Tensor:
    return _multipliers(count, device.type == "cuda").to(device, non_blocking=True)


@cache
def _multipliers(count: int, pinned: bool) -> Tensor:
    """Return odd pseudo-random numbers that depend on no library. Unless they are pinned, an upload blocks the host."""
    stream = bytearray(shake_128(b"slowmo").digest(8 * count))
    numbers = torch.frombuffer(stream, dtype=torch.int64) | 1
    return torch.empty_like(numbers, pin_memory=True).copy_(numbers) if pinned else numbers


def _stored_checksum(t: Tensor, widen: _Widener) -> Tensor:
    """Return the sum of all elements, reinterpreted as integers and weighted by their position."""
    sums = []
    for x in readable_parts(t):
        for tile, row, column in _tiles(x.view(WORDS[x.itemsize])):
            words = widen(tile)
            columns, rows = _weighted_sum(words.sum(0), column), _weighted_sum(words.sum(1), row)
            sums.append(8190 * columns + rows)  # each element's weight is odd, so no bit is lost
    return reduce(torch.add, sums)


def _weighted_sum(line: Tensor, first: int) -> Tensor:
    """Return the sum of (2 i + 1) line[i], where i counts from ``first``."""
    return torch.arange(2 * first + 1, 2 * (first + len(line)) + 1, 2, device=line.device).mul_(line).sum()


def norms(tensors: Iterable[Tensor], order: int = 1) -> Tensor:
    """Return the norm of each tensor, a cheap test for non-finite values and for differences between workers."""
    return torch.tensor(wait_for(_launch_norm_list(tensors, order)), dtype=torch.float64, device="cpu")


def launch_finite_check(tensors: Sequence[Tensor]) -> Callable[[], bool]:
    """Launch a search for NaN and infinity, and return a function that waits for whether all elements are finite."""
    # A CPU computes the 2-norm several times as fast as the 1-norm, but it also overflows for large finite values.
    if all(t.is_cpu for t in tensors) and isfinite(sum(wait_for(_launch_norm_list(tensors, 2)))):
        return lambda: True
    wait = _launch_norm_list(tensors, 1)
    return cache(lambda: isfinite(sum(wait())))


@torch.no_grad()
def _launch_norm_list(tensors: Iterable[Tensor], order: int) -> Callable[[], list[float]]:
    found = [_condensed(t if t.layout is torch.strided else readable_parts(t)[-1], order) for t in tensors]
    kinds: dict[tuple[torch.dtype, torch.device], list[int]] = {}
    for index, t in enumerate(found):
        kinds.setdefault((t.dtype, t.device), []).append(index)
    parts = []
    for (dtype, _), alike in kinds.items():
        some = torch._foreach_norm([found[index] for index in alike], order, dtype=precise(dtype))
        parts.append((alike, fetched(torch.stack(some))))

    def result() -> list[float]:
        by_index = {index: norm for alike, read in parts for index, norm in zip(alike, read().tolist(), strict=True)}
        return [by_index[index] for index in range(len(by_index))]

    return result


def _condensed(t: Tensor, order: int) -> Tensor:
    """Return a tensor with the same norm that torch reduces without a large copy: ``t``, or the norms of its tiles."""
    if type(t) in (Tensor, Parameter) and t.dtype in (torch.float32, torch.float64):
        return t
    x, *others = parts = readable_parts(t)
    narrowest = 2 if x.is_cuda or x.numel() <= TILE else 4  # a GPU widens half precision as it reads
    if not others and x.is_floating_point() and x.itemsize >= narrowest:
        return x
    tiles = (tile for part in parts for tile, _, _ in _tiles(part))
    return torch.stack([torch.linalg.vector_norm(tile.double(), order).to(x.device) for tile in tiles])


def _digest(value: Any) -> int:
    """Return a hash of a value's ``repr`` that is the same in all processes, and fits into an int64."""
    return int.from_bytes(sha256(repr(value).encode()).digest()[:7], "big")
