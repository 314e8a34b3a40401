"""The four methods of ``piece.py`` as one Triton kernel each, for float32, bfloat16 and float16.

The first axis of a grid has a program for each block of an owner's groups, which with 2 bits is a tile, followed by
programs for its exact elements. The second axis counts owners. *Slots* number a piece's groups and then its exact
elements, both with their padding, and a program finds a slot's place in the bucket by bisecting a table of the spans.

A kernel's ``rounding`` points to words of noise, or to its phase's error-feedback residual. Their dtypes differ, and so
select the variant.

Places in the bucket have 64 bits. Those within a piece have 32, which the size of a piece must allow.
"""

from collections.abc import Callable, Hashable, Sequence
from math import prod
from threading import Lock
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from lightning_slowmo.quantized.kernels.groups import GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import ALIGNMENT, Piece, Placement, Residuals, Rounding, Span
from lightning_slowmo.quantized.kernels.triton_groups import (
    GROUP,
    SCALE_BYTES,
    load_float32,
    load_values,
    quantize,
    quantize_with_feedback,
    store_records,
    store_rounded,
)
from lightning_slowmo.quantized.kernels.triton_tiles import TILE_BITS, TILE_BYTES, load_tile, quantize_tile, store_tile
from lightning_slowmo.runtime.signatures import signature

BLOCK, EXACT_BLOCK = tl.constexpr(16), tl.constexpr(256)
"""The groups of one program, or its exact elements."""

COLUMNS = tl.constexpr(5)
"""The length of a row of the table of spans."""

VECTOR = tl.constexpr(4)
"""The gradients that a thread accesses at once, where all groups are aligned to as many."""

PADDING = tl.constexpr(ALIGNMENT)
"""An upper bound on the zero bytes at the end of a message."""

OPTIONS = {
    "num_warps": 4,
    "enable_fp_fusion": False,  # a fused multiply-add would round differently
    "sanitize_overflow": False,  # the noise overflows on purpose, on which TRITON_DEBUG=1 would end the process
}

GUARD_BYTES, POISON = 256, 0xFF
"""The bytes on each side of a :class:`GuardedPiece`'s results, and their value."""

_launching = Lock()  # the interpreter has global state, and a CPU's hook has several threads


class TritonPiece(Piece):
    """A piece whose methods launch one kernel each, on the current stream. All tensors must be contiguous."""

    name = "Triton"

    def __init__(self, spans: Sequence[Span], dtype: torch.dtype, place: Placement, quantizer: GroupQuantizer) -> None:
        super().__init__(spans, dtype, place, quantizer)
        self._table = self._span_table()
        self._aligned = all(span.start % VECTOR.value == span.stride % VECTOR.value == 0 for span in self.matrices)
        exact = triton.cdiv(self.elements, EXACT_BLOCK.value)
        blocks = max(BLOCK.value, quantizer.together), BLOCK.value
        self._programs, self._programs_of_split = (triton.cdiv(self.groups, block) + exact for block in blocks)
        self._sizes = len(self._table), self.groups, self.elements
        self._launchers: dict[Hashable, Callable[..., None]] = {}

    def split(self, bucket: Tensor) -> Tensor:
        """Return a row for each shard, with its groups and then its exact elements."""
        rows = self._empty((self.shards, self.shard_length), bucket.dtype, bucket.device)
        constants = self.workers, self._is_aligned(bucket), self.quantizer.bits
        self._launch(split, self.owners, bucket, rows, self.shard_length, self.owners, *constants)
        return rows

    def encode(self, gradients: Tensor, rounding: Rounding) -> Tensor:
        """Return a message for each worker."""
        sent = self._empty((self.workers, self.message_bytes), torch.uint8, gradients.device)
        rows = self.place.processes if self.hierarchical else 0
        state = rounding.worker if isinstance(rounding, Residuals) else rounding
        sizes = state.shape[1], self.message_bytes, self.shard_length, self.place.rank
        constants = (
            self.workers,
            rows,
            self.share,
            self.hierarchical or self._is_aligned(gradients),
            self.quantizer.bits,
        )
        self._launch(encode, self.workers, gradients, state, sent, *sizes, *constants)
        return sent

    def average(self, received: Tensor, rounding: Rounding) -> Tensor:
        """Return the mean of the workers' messages as a message, once for each worker."""
        means = self._empty((self.workers, self.message_bytes), torch.uint8, received.device)
        state = rounding.owner if isinstance(rounding, Residuals) else rounding
        sizes = state.shape[1], self.message_bytes, self.place.rank * self.workers + self.place.worker
        self._launch(average, 1, received, state, means, *sizes, self.workers, self.quantizer.bits)
        return means

    def decode(self, means: Tensor, bucket: Tensor) -> None:
        """Overwrite the spans with the messages of all owners."""
        constants = self._is_aligned(bucket), self.quantizer.bits
        self._launch(decode, self.owners, means, bucket, self.message_bytes, self.owners, *constants)

    def _span_table(self) -> Tensor:
        """Return each span's first slot, start, group, width and stride, in 2**n rows. Padding starts at -1."""
        rows = []
        for spans, slot, unit in (self.matrices, 0, GROUP.value), (self.vectors, self.groups * self.owners, 1):
            for start, length, group, width, stride in spans:
                rows.append((slot, start, group or 0, width, stride))
                slot += length // unit
            rows.append((slot, -1, 0, 0, 0))
        rows += rows[-1:] * (triton.next_power_of_2(len(rows)) - len(rows))
        return torch.tensor(rows, dtype=torch.int64, device="cpu")

    def _is_aligned(self, bucket: Tensor) -> bool:
        return self._aligned and bucket.data_ptr() % (VECTOR.value * bucket.itemsize) == 0

    def _empty(self, shape: tuple[int, int], dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(shape, dtype=dtype, device=device)

    def _launch(self, function: Any, owners: int, source: Tensor, *arguments: Any) -> None:
        """Launch a kernel. Triton's search for the variant takes longer than the launch, so the result is kept."""
        variant = id(function), source.dtype, *[each.dtype if isinstance(each, Tensor) else each for each in arguments]
        if launcher := self._launchers.get(variant):
            launcher(self._table, *self._sizes, source, *arguments)
            return
        self._table = self._table.to(source.device, non_blocking=True)  # copies only the first time
        programs = self._programs_of_split if function is split else self._programs
        if compiled := launch(function, (programs, owners), self._table, *self._sizes, source, *arguments):
            self._launchers[variant] = compiled[programs, owners, 1]


class GuardedPiece(TritonPiece):
    """A piece for the check at start-up, in which a kernel that writes too few or too many bytes cannot pass by luck.

    Raises:
        RuntimeError: from any method whose kernel writes next to its result.
    """

    _guards: tuple[Tensor, ...] = ()

    def _empty(self, shape: tuple[int, int], dtype: torch.dtype, device: torch.device) -> Tensor:
        sizes = [GUARD_BYTES, prod(shape) * dtype.itemsize, GUARD_BYTES]
        before, result, after = torch.full([sum(sizes)], POISON, dtype=torch.uint8, device=device).split(sizes)
        self._guards = before, after
        return result.view(dtype).view(shape)

    def _launch(self, function: Any, owners: int, source: Tensor, *arguments: Any) -> None:
        super()._launch(function, owners, source, *arguments)
        if any((guard != POISON).any() for guard in self._guards):
            raise RuntimeError(f"{function.fn.__name__} writes outside its result")


def launch(function: Any, grid: tuple[int, int], *arguments: Any) -> Any:
    """Launch a kernel, and return its variant, which the first launch compiles. The interpreter returns None."""
    with _launching:
        return function[grid](*arguments, **OPTIONS)


def kernel(function: Callable[..., None]) -> Any:
    """Define a kernel whose variants depend only on dtypes and constants, so that no size or address compiles one."""
    variables = [name for name in signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=variables)


@kernel
def split(
    table: tl.tensor, spans: int, groups: int, elements: int,
    bucket: tl.tensor, rows: tl.tensor, shard_length: int, owners: int,
    WORKERS: tl.constexpr, ALIGNED: tl.constexpr, BITS: tl.constexpr,
) -> None:  # fmt: skip
    """Copy each owner's groups and exact elements into the row of its shard. Its blocks need not be whole tiles."""
    owner = tl.program_id(1)
    row, worker = rows + owner // WORKERS * shard_length, owner % WORKERS
    if tl.program_id(0) < tl.cdiv(groups, BLOCK):
        group = _groups_of_program(BLOCK)
        start, _, real = _find(table, spans, owner * groups + group, group < groups, BITS)
        x = tl.load(_block(bucket + start, ALIGNED), real[:, None], 0.0)
        tl.store(_block(row + (worker * groups + group) * GROUP, True), x, (group < groups)[:, None])
    else:
        i = _elements_of_program(groups, BLOCK)
        place, exists = _find_exact(table, spans, owners * groups + owner * elements + i, i < elements)
        tl.store(
            row + WORKERS * groups * GROUP + worker * elements + i, tl.load(bucket + place, exists, 0.0), i < elements
        )
        if worker == 0:
            padding = WORKERS * (groups * GROUP + elements) + i
            tl.store(row + padding, 0.0, padding < shard_length)


@kernel
def encode(
    table: tl.tensor, spans: int, groups: int, elements: int,
    gradients: tl.tensor, rounding: tl.tensor, sent: tl.tensor,
    word_count: int, message_bytes: int, shard_length: int, shard: int,
    WORKERS: tl.constexpr, ROWS: tl.constexpr, SHARE: tl.constexpr, ALIGNED: tl.constexpr, BITS: tl.constexpr,
) -> None:  # fmt: skip
    """Write each worker's message: from the bucket if ``ROWS`` is 0, or else from the exact mean within the node."""
    worker = tl.program_id(1)
    message = sent + worker * message_bytes
    if tl.program_id(0) == 0:
        _pad(message, message_bytes, groups, elements, BITS)
    count: tl.constexpr = GROUP if BITS == TILE_BITS else BLOCK
    if tl.program_id(0) < tl.cdiv(groups, count):
        group = _groups_of_program(count)
        start, index, real = _find(table, spans, (shard * WORKERS + worker) * groups + group, group < groups, BITS)
        if ROWS == 0:
            x = load_float32(_block(gradients + start, ALIGNED), real[:, None])
        else:
            first_row = _block(gradients + (worker * groups + group) * GROUP, ALIGNED)
            stride = shard_length // GROUP * GROUP  # the same number, but known to keep the alignment
            x = _scaled_sum(first_row, (group < groups)[:, None], stride, ROWS, SHARE)
        if rounding.dtype.element_ty == tl.bfloat16:
            residuals = _block(rounding + (worker * groups + group) * GROUP, True)
            parts = quantize_with_feedback(x, residuals, (group < groups)[:, None], BITS)
        else:
            parts = _quantize(x, tl.load(rounding + index, real, 0), rounding, word_count, BITS)
        _store(message + 4 * elements, group, groups, parts, BITS)
    else:
        i = _elements_of_program(groups, count)
        if ROWS == 0:
            place, exists = _find_exact(table, spans, WORKERS * groups + worker * elements + i, i < elements)
            exact = load_float32(gradients + place, exists)
        else:
            place = WORKERS * groups * GROUP + worker * elements + i
            exact = _scaled_sum(gradients + place, i < elements, shard_length, ROWS, SHARE)
        tl.store(_exact(message) + i, exact, i < elements)


@kernel
def average(
    table: tl.tensor, spans: int, groups: int, elements: int,
    received: tl.tensor, rounding: tl.tensor, means: tl.tensor, word_count: int, message_bytes: int, owner: int,
    WORKERS: tl.constexpr, BITS: tl.constexpr,
) -> None:  # fmt: skip
    """Quantize the mean of the workers' messages, and write it once for each worker."""
    if tl.program_id(0) == 0:
        for worker in range(WORKERS):
            _pad(means + worker * message_bytes, message_bytes, groups, elements, BITS)
    count: tl.constexpr = GROUP if BITS == TILE_BITS else BLOCK
    if tl.program_id(0) < tl.cdiv(groups, count):
        group = _groups_of_program(count)
        total = tl.zeros((count, GROUP), tl.float64)
        for worker in range(WORKERS):
            total += _load(received + worker * message_bytes + 4 * elements, group, groups, tl.float64, BITS)
        x = _scaled(total, 1 / WORKERS)
        if rounding.dtype.element_ty == tl.bfloat16:
            residuals = _block(rounding + group * GROUP, True)
            parts = quantize_with_feedback(x, residuals, (group < groups)[:, None], BITS)
        else:
            words = rounding + word_count  # the mean's noise is the second row
            _, index, real = _find(table, spans, owner * groups + group, group < groups, BITS)
            parts = _quantize(x, tl.load(words + index, real, 0), words, word_count, BITS)
        for worker in range(WORKERS):
            _store(means + worker * message_bytes + 4 * elements, group, groups, parts, BITS)
    else:
        i = _elements_of_program(groups, count)
        exact = _scaled_sum(_exact(received) + i, i < elements, message_bytes // 4, WORKERS, 1 / WORKERS)
        for worker in range(WORKERS):
            tl.store(_exact(means + worker * message_bytes) + i, exact, i < elements)


@kernel
def decode(
    table: tl.tensor, spans: int, groups: int, elements: int,
    means: tl.tensor, bucket: tl.tensor, message_bytes: int, owners: int,
    ALIGNED: tl.constexpr, BITS: tl.constexpr,
) -> None:  # fmt: skip
    """Overwrite each owner's part of the bucket with its message."""
    owner = tl.program_id(1)
    message = means + owner * message_bytes
    count: tl.constexpr = GROUP if BITS == TILE_BITS else BLOCK
    if tl.program_id(0) < tl.cdiv(groups, count):
        group = _groups_of_program(count)
        x = _load(message + 4 * elements, group, groups, tl.float32, BITS)
        start, _, real = _find(table, spans, owner * groups + group, group < groups, BITS)
        store_rounded(_block(bucket + start, ALIGNED), x, real[:, None])
    else:
        i = _elements_of_program(groups, count)
        place, exists = _find_exact(table, spans, owners * groups + owner * elements + i, i < elements)
        store_rounded(bucket + place, tl.load(_exact(message) + i, exists, 0.0), exists)


@triton.jit
def _groups_of_program(COUNT: tl.constexpr) -> tl.tensor:
    return tl.program_id(0) * COUNT + tl.arange(0, COUNT)


@triton.jit
def _elements_of_program(groups: int, COUNT: tl.constexpr) -> tl.tensor:
    return (tl.program_id(0) - tl.cdiv(groups, COUNT)) * EXACT_BLOCK + tl.arange(0, EXACT_BLOCK)


@triton.jit
def _quantize(x: tl.tensor, own: tl.tensor, words: tl.tensor, word_count: int, BITS: tl.constexpr) -> tuple:
    """Return the parts of a block's records, given its groups' ``own`` words of noise, and the row of all words."""
    if BITS == TILE_BITS:
        parts = quantize_tile(x, own)
    else:
        parts = quantize(x, own, tl.load(words + word_count - GROUP + tl.arange(0, GROUP)), BITS)
    return parts


@triton.jit
def _store(records: tl.tensor, group: tl.tensor, groups: int, parts: tl.tuple, BITS: tl.constexpr) -> None:
    if BITS == TILE_BITS:
        store_tile(records + tl.program_id(0) * TILE_BYTES, parts)
    else:
        store_records(records, group, groups, parts[0], parts[1], BITS)


@triton.jit
def _load(records: tl.tensor, group: tl.tensor, groups: int, dtype: tl.constexpr, BITS: tl.constexpr) -> tl.tensor:
    if BITS == TILE_BITS:
        values = load_tile(records + tl.program_id(0) * TILE_BYTES).to(dtype)
    else:
        values = load_values(records, group, groups, dtype, BITS)
    return values


@triton.jit
def _span_of(table: tl.tensor, spans: int, slot: tl.tensor) -> tuple:
    """Return pointers to the rows of some slots' spans, and the slots' numbers within those."""
    row = tl.zeros(slot.shape, tl.int32)
    step = spans >> 1
    while step > 0:
        row += tl.where(tl.load(table + COLUMNS * (row + step)) <= slot, step, 0)
        step = step >> 1
    return table + COLUMNS * row, slot - tl.load(table + COLUMNS * row)


@triton.jit
def _find(table: tl.tensor, spans: int, slot: tl.tensor, mask: tl.tensor, BITS: tl.constexpr) -> tuple:
    """Return each group's start in the bucket, its index in the model, and the mask without the padding."""
    span, within = _span_of(table, spans, slot)
    start, offset = tl.load(span + 1), within * GROUP
    if BITS == TILE_BITS:  # a band has as many groups as columns
        number, width = within.to(tl.int32), tl.maximum(tl.load(span + 3).to(tl.int32), GROUP)
        offset = (number // width * GROUP + number % GROUP) * tl.load(span + 4) + number % width // GROUP * GROUP
    return start + offset, tl.load(span + 2) + within, mask & (start >= 0)


@triton.jit
def _find_exact(table: tl.tensor, spans: int, slot: tl.tensor, mask: tl.tensor) -> tuple:
    """Return each exact element's place in the bucket, and the mask without the padding."""
    span, within = _span_of(table, spans, slot)
    start = tl.load(span + 1)
    return start + within, mask & (start >= 0)


@triton.jit
def _block(starts: tl.tensor, ALIGNED: tl.constexpr) -> tl.tensor:
    """Point to all elements of the groups that begin at some pointers."""
    pointers = starts[:, None] + tl.arange(0, GROUP)[None, :]
    if ALIGNED:
        alignment: tl.constexpr = VECTOR * starts.dtype.element_ty.primitive_bitwidth // 8
        pointers = tl.multiple_of(pointers, (1, alignment))
    return pointers


@triton.jit
def _exact(message: tl.tensor) -> tl.tensor:
    return message.to(tl.pointer_type(tl.float32))


@triton.jit
def _pad(message: tl.tensor, message_bytes: int, groups: int, elements: int, BITS: tl.constexpr) -> None:
    """Write the zeros that follow a message's records."""
    record_bytes: tl.constexpr = TILE_BYTES // GROUP if BITS == TILE_BITS else SCALE_BYTES + GROUP * BITS // 8
    place = 4 * elements + groups * record_bytes + tl.arange(0, PADDING)
    tl.store(message + place, 0, place < message_bytes)


@triton.jit
def _scaled_sum(
    pointers: tl.tensor, mask: tl.tensor, stride: int, ROWS: tl.constexpr, FACTOR: tl.constexpr
) -> tl.tensor:
    """Sum some rows in float64, and return a multiple of that in float32."""
    total = tl.zeros(pointers.shape, tl.float64)
    for row in range(ROWS):
        total += load_float32(pointers + row * tl.cast(stride, tl.int64), mask).to(tl.float64)
    return _scaled(total, FACTOR)


@triton.jit
def _scaled(total: tl.tensor, FACTOR: tl.constexpr) -> tl.tensor:
    return (total * tl.full((), FACTOR, tl.float64)).to(tl.float32)
