"""The compiled loops of the papers' compressors and of their syncs. They check nothing: their callers do.

Tensors are passed by their addresses, with their ``lengths``. A *row* is the part of a segment that has one scale.
``wire`` is the packed codes' address, their number, and the bits of each. ``scratch`` has room for a row's codes.
Only sums may be reordered, because decoding must give the bits of the plain kernels.
"""

import numpy as np
from numpy import float32, int32, ndarray, uint32

from lightning_slowmo.kernels.jit import (
    EACH_BYTE,
    TINY,
    Floats,
    bytes_at,
    dot,
    entry,
    floats_at,
    inner,
    largest_magnitude,
    load_word,
    store_word,
)

TILE = 1024
"""The number of elements that are summed in float32. The sums of tiles are added in float64."""

MAGNITUDE = 0x7FFFFFFF
"""The bits of a float32 without its sign. Magnitudes order as these do, with NaN above infinity."""

Wire = tuple[int, int, int]


# Quantizers -----------------------------------------------------------------------------------------------------------


@inner()
def _move_fields(source: int, down: int, target: int, up: int, width: int, count: int) -> None:
    """Set ``width`` bits of ``count`` bytes, from bit ``up`` on, to those of other bytes from bit ``down`` on."""
    mask, words = EACH_BYTE * ((1 << width) - 1), count // 8
    for i in range(words):
        store_word(target + 8 * i, load_word(target + 8 * i) | (load_word(source + 8 * i) >> down & mask) << up)
    for i in range(8 * words, count):
        bytes_at(target)[i] |= (bytes_at(source)[i] >> down & mask) << up


@inner()
def _repack(wire: Wire, start: int, count: int, scratch: ndarray, unpack: bool) -> None:
    """Do as ``packing.pack`` or ``packing.unpack`` with ``count`` codes from ``start`` on. Packing only sets bits."""
    (plane, total, bits), codes, first = wire, np.int64(scratch.ctypes.data), 0
    for i in range(count if unpack else 0):
        scratch[i] = 0
    for level in range(4):
        width = 8 >> level
        if bits & width:
            size, done = (total * width + 7) // 8, 0
            while done < count:  # a byte of a plane holds one code from each slice of `size` codes
                index, at = divmod(start + done, size)
                run = min(count - done, size - at)
                if unpack:
                    _move_fields(plane + at, index * width, codes + done, first, width, run)
                else:
                    _move_fields(codes + done, first, plane + at, index * width, width, run)
                done += run
            plane, first = plane + size, first + width


@inner()
def _tempered(y: uint32) -> uint32:
    y = uint32(y ^ y >> 11)
    y = uint32(y ^ y << 7 & 0x9D2C5680)
    y = uint32(y ^ y << 15 & 0xEFC60000)
    return uint32(y ^ y >> 18)


@entry("void(i8, u4[::1], u4[::1])")
def mersenne_twister(seed: int, state: ndarray, out: ndarray) -> None:
    """Fill blocks of 624 words as torch's generator for CPUs fills int64, which takes several times as long."""
    state[0] = seed & 0xFFFFFFFF
    for i in range(1, 624):
        state[i] = 1812433253 * np.int64(state[i - 1] ^ state[i - 1] >> 30) + i
    for start in range(0, len(out), 624):
        for first in range(0, 624, 208):  # `state` continues with the next block, each third of which needs no other
            old, new, block = state[first:], state[first + 624 :], out[start + first :]
            for i in range(208):
                y = uint32(old[i] & 0x80000000 | old[i + 1] & 0x7FFFFFFF)
                new[i] = old[i + 397] ^ uint32(y >> 1) ^ uint32(-(y & 1) & 0x9908B0DF)
            for i in range(104):
                block[2 * i], block[2 * i + 1] = _tempered(new[2 * i + 1]), _tempered(new[2 * i])
        for i in range(624):
            state[i] = state[i + 624]


@entry("void(i8, i8[::1], i8, f4, b1, i2[::1], f4[::1], UniTuple(i8, 3), u1[::1])")
def qsgd(
    address: int,
    lengths: ndarray,
    width: int,
    s: float32,
    l2: bool,
    noise: ndarray,
    norms: ndarray,
    wire: Wire,
    scratch: ndarray,
) -> None:
    """Write the norm of each row of ``width`` elements, and the codes. ``noise`` has ``width`` numbers for each row."""
    start = row = 0
    for segment in range(len(lengths)):
        for offset in range(0, lengths[segment], width):
            count, x, u = min(width, lengths[segment] - offset), floats_at(address + 4 * start), noise[row * width :]
            norm = np.sqrt(dot(x, x, count)) if l2 else largest_magnitude(x, count)
            norms[row] = norm = TINY if norm < TINY else norm
            for i in range(count):
                level = np.floor(x[i] / norm * s + float32(0.5) + float32(u[i]) * float32(2**-16))
                level = level if level > -s else -s  # also for NaN
                scratch[i] = int32((level if level < s else s) + s)
            _repack(wire, start, count, scratch, False)
            start, row = start + count, row + 1


@inner("reassoc")
def _sum_of_magnitudes(x: Floats, count: int) -> float32:
    total = float32(0)
    for i in range(count):
        total += abs(x[i])
    return total


@entry("void(i8, i8[::1], b1, f4[::1], UniTuple(i8, 3), u1[::1])")
def sign(address: int, lengths: ndarray, l2: bool, scales: ndarray, wire: Wire, scratch: ndarray) -> None:
    """Write each segment's mean magnitude or its root mean square, and for each element whether it is at least 0."""
    start = 0
    for segment in range(len(lengths)):
        total = 0.0
        for offset in range(0, lengths[segment], TILE):
            count, x = min(TILE, lengths[segment] - offset), floats_at(address + 4 * start)
            total += dot(x, x, count) if l2 else _sum_of_magnitudes(x, count)
            for i in range(count):
                scratch[i] = x[i] >= float32(0)
            _repack(wire, start, count, scratch, False)
            start += count
        mean = float32(total / max(lengths[segment], 1))
        scales[segment] = np.sqrt(mean) if l2 else mean


@entry("void(UniTuple(i8, 3), u1[::1], f4, f4[::1], i8, i8[::1], i8[::1], f4, b1)")
def dequantize(
    wire: Wire,
    scratch: ndarray,
    zero: float32,
    steps: ndarray,
    width: int,
    addresses: ndarray,
    lengths: ndarray,
    alpha: float32,
    overwrite: bool,
) -> None:
    """Add ``alpha * (code - zero) * step`` to each element, or overwrite it. Each row has a step."""
    start = row = 0
    for segment in range(len(lengths)):
        for offset in range(0, lengths[segment], width):
            count, x = min(width, lengths[segment] - offset), floats_at(addresses[segment] + 4 * offset)
            _repack(wire, start, count, scratch, True)
            step = steps[row]
            if overwrite:
                for i in range(count):
                    x[i] = (float32(scratch[i]) - zero) * step
            else:
                for i in range(count):
                    x[i] += (float32(scratch[i]) - zero) * step * alpha
            start, row = start + count, row + 1


# Top-k ----------------------------------------------------------------------------------------------------------------


@entry("void(i4[::1], i8, i4[::1])")
def group_maxima(x: ndarray, members: int, maxima: ndarray) -> None:
    """Write the largest magnitude of each group, whose members lie ``len(maxima)`` apart. Floats are given as bits."""
    for start in range(0, len(maxima), TILE):
        tile = maxima[start : start + TILE]
        for i in range(len(tile)):
            tile[i] = 0
        for member in range(members):
            part = x[member * len(maxima) + start :]
            for i in range(len(tile)):
                tile[i] = max(tile[i], int32(part[i] & MAGNITUDE))


@entry("i8(i4[::1], i8, i4[::1], i4, i8[::1], i8[::1])")
def at_least(x: ndarray, members: int, maxima: ndarray, threshold: int32, groups: ndarray, found: ndarray) -> int:
    """Write the increasing indices of the magnitudes of at least ``threshold``, and return their number.

    Only the groups whose :func:`group_maxima` reach it are read. ``groups`` has room for them, and ``found`` for their
    members, for the elements beyond the last group, and for one more.
    """
    chosen = count = 0
    for group in range(len(maxima)):
        if maxima[group] >= threshold:
            groups[chosen] = group
            chosen += 1
    for member in range(members):
        for i in range(chosen):
            found[count] = index = member * len(maxima) + groups[i]
            count += (x[index] & MAGNITUDE) >= threshold
    for index in range(members * len(maxima), len(x)):
        found[count] = index
        count += (x[index] & MAGNITUDE) >= threshold
    return count


@entry("void(i8[::1], f4[::1], i8[::1], i8[::1], f4)")
def add_sparse(indices: ndarray, values: ndarray, addresses: ndarray, lengths: ndarray, alpha: float32) -> None:
    """Add ``alpha * values`` to the elements at increasing indices of consecutive segments."""
    start = i = 0
    for segment in range(len(lengths)):
        x = floats_at(addresses[segment])
        while i < len(indices) and start <= indices[i] < start + lengths[segment]:
            x[indices[i] - start] += alpha * values[i]
            i += 1
        start += lengths[segment]


# Whole buckets --------------------------------------------------------------------------------------------------------


@entry("void(i8[:, ::1], i8[::1], f4, b1)")
def add_difference(addresses: ndarray, lengths: ndarray, alpha: float32, overwrite: bool) -> None:
    """Add ``alpha * (a - b)`` to ``x``, or overwrite it with ``a - b``; the rows of ``addresses`` are x, a and b."""
    for index in range(len(lengths)):
        x, a, b = floats_at(addresses[0, index]), floats_at(addresses[1, index]), floats_at(addresses[2, index])
        if overwrite:
            for i in range(lengths[index]):
                x[i] = a[i] - b[i]
        else:
            for i in range(lengths[index]):
                x[i] += alpha * (a[i] - b[i])


@entry("void(i8[:, ::1], i8[::1], f4, f4, f4)")
def preconditioned_step(addresses: ndarray, lengths: ndarray, eps: float32, rate: float32, decay: float32) -> None:
    """Set ``p = x - (rate * m / (sqrt(v) + eps) + decay * x)`` unless v is 0; ``addresses`` has p, x, m and v."""
    for index in range(len(lengths)):
        p, x = floats_at(addresses[0, index]), floats_at(addresses[1, index])
        m, v = floats_at(addresses[2, index]), floats_at(addresses[3, index])
        for i in range(lengths[index]):
            step = m[i] / (np.sqrt(v[i]) + eps) * rate + (x[i] * decay if decay else float32(0))
            p[i] = x[i] - (step if v[i] != float32(0) else float32(0))
