"""The compiled loops of ``lean``'s kernels. They check nothing: :mod:`~lightning_slowmo.kernels.fused` does.

``layout`` is :attr:`UniformMessages.block_table`, or one of its rows. ``quantizer`` is the bits per code, the elements
per step size, and the bytes per step size. ``scratch`` has room for the codes of a block and two more groups. A
bucket's tensors are passed by their addresses.

Only sums may be reordered. Decoding has no fast-math and so no fused multiply-add, because it must give the
bits of the plain kernels.
"""

import numpy as np
from numpy import float32, int32, ndarray, uint32

from lightning_slowmo.kernels.jit import (
    EACH_BYTE,
    TINY,
    dot,
    entry,
    floats_at,
    inner,
    largest_magnitude,
    load_word,
    store_word,
)

GROUP = 64
"""As in :mod:`~lightning_slowmo.compression.packing`. numba's cache would not notice a change of an imported value."""

Quantizer = tuple[int, int, int]


# The wire format ------------------------------------------------------------------------------------------------------


@inner()
def _zero_point(bits: int) -> float32:
    return float32((1 << bits - 1) - 1 if bits > 1 else 0.5)


@inner()
def _write_step_size(message: ndarray, at: int, size: int, w: float32) -> float32:
    """Write a step size as float32 or bfloat16, and return the value that its receivers read."""
    word = np.int64(float32(w).view(uint32))
    if size == 2:  # round to the nearest, and to even
        word = word + 0x7FFF + (word >> 16 & 1) & 0xFFFF0000 if w == w else np.int64(0x7FC00000)
    for i in range(size):
        message[at + i] = word >> 8 * (i + 4 - size)
    return uint32(word).view(float32)


@inner()
def _read_step_size(message: ndarray, at: int, size: int) -> float32:
    word = np.int64(0)
    for i in range(size):
        word |= np.int64(message[at + i]) << 8 * (i + 4 - size)
    return uint32(word).view(float32)


@inner()
def _pack(codes: int, groups: int, bits: int, packed: int) -> None:
    """Do as ``pack_groups`` between two addresses, but keep the bits that are set already."""
    for group in range(groups):
        source, first = codes + GROUP * group, 0
        for level in range(4):  # the planes; the constant bounds let the compiler unroll
            width = 8 >> level
            if bits & width:
                mask, target = EACH_BYTE * ((1 << width) - 1), packed + 8 * (bits * group + first)
                for i in range(8):
                    field, at = load_word(source + 8 * i) >> first & mask, target + 8 * (i & width - 1)
                    store_word(at, load_word(at) | field << (i & -width))
                first += width


@inner()
def _unpack(packed: int, groups: int, bits: int, codes: int) -> None:
    """Invert :func:`_pack`."""
    for group in range(groups):
        for i in range(8):
            word = first = 0
            for level in range(4):
                width = 8 >> level
                if bits & width:
                    field = load_word(packed + 8 * (bits * group + first + (i & width - 1))) >> (i & -width)
                    word |= (field & EACH_BYTE * ((1 << width) - 1)) << first
                    first += width
            store_word(codes + GROUP * group + 8 * i, word)


@inner()
def _add_block(message: ndarray, layout: ndarray, quantizer: Quantizer, scratch: ndarray, out: int) -> None:
    """Decode one block of a message, and add it to the values at an address."""
    bits, row, header = quantizer
    length, step_sizes, packed, skipped = layout[0], layout[1], layout[2], layout[3]
    groups, zero, block_codes = (skipped + length + GROUP - 1) // GROUP, _zero_point(bits), scratch[skipped:]
    _unpack(np.int64(message.ctypes.data) + packed, groups, bits, np.int64(scratch.ctypes.data))
    for start in range(0, length, row):
        w = _read_step_size(message, step_sizes + start // row * header, header)
        codes, values = block_codes[start:], floats_at(out + 4 * start)
        for i in range(min(row, length - start)):
            values[i] += (float32(codes[i]) - zero) * w


# The kernels ----------------------------------------------------------------------------------------------------------


@entry("void(i8[:, ::1], f4[::1], i8[:, ::1], quantizer, f4, b1, u1[::1], u1[::1])")
def quantize(
    addresses: ndarray,
    factors: ndarray,
    layout: ndarray,
    quantizer: Quantizer,
    step: float32,
    fit_range: bool,
    scratch: ndarray,
    message: ndarray,
) -> None:
    """Add ``factor * (values - anchor)`` to each block's residual, and move what ``Uniform`` sends into a message.

    Args:
        addresses: three rows, with each block's values, its anchor or 0, and its residual.
        factors: each block's factor.
        layout: each block's place in the message.
        quantizer: the wire format.
        step: the step size for values whose root mean square is 1.
        fit_range: as for ``Uniform``.
        scratch: room for codes.
        message: the result.
    """
    bits, row, header = quantizer
    zero = _zero_point(bits)
    offset, highest = zero + float32(0.5), zero + zero + float32(0.5)
    for i in range(len(message)):
        message[i] = 0
    for block in range(len(layout)):
        length, step_sizes, packed, skipped = layout[block, 0], layout[block, 1], layout[block, 2], layout[block, 3]
        groups, factor = (skipped + length + GROUP - 1) // GROUP, factors[block]
        for i in range(GROUP):  # the first and the last group may be shared with other blocks
            scratch[i] = scratch[GROUP * groups - 1 - i] = 0
        block_codes = scratch[skipped:]
        for start in range(0, length, row):
            count = min(row, length - start)
            x, e = floats_at(addresses[0, block] + 4 * start), floats_at(addresses[2, block] + 4 * start)
            if addresses[1, block]:
                anchor = floats_at(addresses[1, block] + 4 * start)
                for i in range(count):
                    e[i] += (x[i] - anchor[i]) * factor
            else:
                for i in range(count):
                    e[i] += x[i] * factor
            w = np.sqrt(dot(e, e, count)) / np.sqrt(float32(count)) * step
            if fit_range and w == w:
                w = min(w, largest_magnitude(e, count) / zero)
            sent = _write_step_size(message, step_sizes + start // row * header, header, w)
            divisor, codes = max(w, TINY), block_codes[start:]
            for i in range(count):
                level = e[i] / divisor + offset
                level = level if level > float32(0) else float32(0)  # also for NaN
                code = int32(level if level < highest else highest)
                codes[i] = code
                e[i] -= (float32(code) - zero) * sent
        _pack(np.int64(scratch.ctypes.data), groups, bits, np.int64(message.ctypes.data) + packed)


@entry("f8(u1[:, ::1], i8[::1], quantizer, f4[::1], u1[::1], f4[::1], f4[::1], f4[::1], f8[::1])")
def average(
    messages: ndarray,
    layout: ndarray,
    quantizer: Quantizer,
    shares: ndarray,
    scratch: ndarray,
    floats: ndarray,
    mean: ndarray,
    targets: ndarray,
    statistics: ndarray,
) -> float:
    """Decode each worker's copy of one block, and return the effective number of workers behind its average row.

    Args:
        messages: one row per worker.
        layout: the block's place in a message.
        quantizer: the wire format.
        shares: the workers' weights.
        scratch: room for codes.
        floats: room for a block, and for a number per row.
        mean: receives the workers' mean.
        targets: receives each row's norm-weighted mean of the workers' norms, as from ``row_norms``.
        statistics: receives each worker's norm of the block, from index 4 on.
    """
    workers, rows = len(messages), len(targets)
    width, decoded, totals = len(mean) // rows, floats[: len(mean)], floats[len(mean) :]
    for i in range(len(mean)):
        mean[i] = decoded[i] = 0
    for r in range(rows):
        targets[r] = totals[r] = 0
    for worker in range(workers):
        _add_block(messages[worker], layout, quantizer, scratch, np.int64(decoded.ctypes.data))
        share, squares = shares[worker] if shares[worker] else float32(1), 0.0
        for r in range(rows):
            delta, total = decoded[r * width : (r + 1) * width], mean[r * width :]
            square = dot(delta, delta, width)
            targets[r] += square / share
            totals[r] += np.sqrt(square)
            squares += square
            for i in range(len(delta)):
                total[i] += delta[i]
                delta[i] = 0
        statistics[4 + worker] = np.sqrt(squares)
    for i in range(len(mean)):
        mean[i] /= float32(workers)
    contributors = 0.0
    for r in range(rows):
        targets[r] /= max(totals[r], TINY)
        contributors += totals[r] / max(targets[r], TINY)
    return contributors / rows


@entry("void(f4[::1], f4[::1], f4[::1], b1, f4[::1], f4[::1], f8[::1])")
def finish(
    direction: ndarray,
    mean: ndarray,
    targets: ndarray,
    rescale: bool,
    previous: ndarray,
    step: ndarray,
    statistics: ndarray,
) -> None:
    """Write one block's outer step, and its statistics.

    Args:
        direction: the mean, orthogonalized or not.
        mean: the workers' mean.
        targets: the norm that each row is to have.
        rescale: whether rows get that norm, and elements whose mean is 0 become 0.
        previous: the previous sync's mean, which is replaced; empty to skip the statistics.
        step: receives the outer step.
        statistics: receives the first four statistics of a ``Reduction``, and must be 0 there.
    """
    width = len(mean) // len(targets)
    for r in range(len(targets)):
        start, end = r * width, (r + 1) * width
        u, m, d = direction[start:end], mean[start:end], step[start:end]
        if rescale:
            scale = targets[r] / np.sqrt(dot(u, u, width))
            scale = scale if scale < np.inf else float32(0)  # for a row of zeros
            for i in range(len(d)):
                d[i] = u[i] * scale * (float32(1) if m[i] != float32(0) else float32(0))
        else:
            for i in range(len(d)):
                d[i] = u[i]
        if len(previous):
            before = previous[start:end]
            statistics[0] += dot(m, m, width)
            statistics[1] += dot(before, before, width)
            statistics[2] += dot(m, before, width)
            statistics[3] += dot(d, before, width)
            for i in range(len(before)):
                before[i] = m[i]
    statistics[0], statistics[1] = np.sqrt(statistics[0]), np.sqrt(statistics[1])


@entry("void(u1[::1], i8[:, ::1], quantizer, u1[::1], i8[::1])")
def add_decoded(message: ndarray, layout: ndarray, quantizer: Quantizer, scratch: ndarray, addresses: ndarray) -> None:
    """Decode each block of a message, and add it to the values at its address."""
    for block in range(len(layout)):
        _add_block(message, layout[block], quantizer, scratch, addresses[block])


@entry("void(i8[:, ::1], i8[::1], f4, f4)")
def merge_progress(addresses: ndarray, sizes: ndarray, keep: float32, carry: float32) -> None:
    """Set ``x = anchor + keep * (x - sent)``, and add ``carry * (x - sent)`` to the residual.

    Args:
        addresses: four rows, with each tensor's parameters x, its anchor, its residual and its values at the sync.
        sizes: the number of elements of each tensor.
        keep: the fraction of the progress that stays in the parameters.
        carry: the factor on the progress in the residual. With 0, the residual is not accessed.
    """
    for index in range(len(sizes)):
        size, x = sizes[index], floats_at(addresses[0, index])
        anchor, before = floats_at(addresses[1, index]), floats_at(addresses[3, index])
        if carry:
            e = floats_at(addresses[2, index])
            for i in range(size):
                progress = x[i] - before[i]
                x[i] = anchor[i] + keep * progress
                e[i] += carry * progress
        else:
            for i in range(size):
                x[i] = anchor[i] + keep * (x[i] - before[i])
