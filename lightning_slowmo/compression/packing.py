"""Bit packing of small integers, and compact encoding of sorted indices."""

from functools import lru_cache, reduce
from itertools import accumulate

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import on_device

GROUP = 64
"""The number of codes that :func:`pack_groups` packs together."""


def packed_bytes(count: int, bits: int) -> int:
    """Return the size of ``count`` packed numbers of ``bits`` bits."""
    return sum(-(-count * width // 8) for _, width in _planes(bits))


def pack(codes: Tensor, bits: int) -> Tensor:
    """Pack the lowest ``bits`` bits of each integer into bytes, along the last dimension.

    Integers are split into bit planes of 8, 4, 2 and 1 bits. A byte of a plane holds one number from each of ``8 /
    width`` equal slices of ``codes``, so that all operations run over contiguous memory.
    """
    packed = [codes.new_empty(*codes.shape[:-1], 0, dtype=torch.uint8)]
    for shift, width in _planes(bits):
        mask = 2**width - 1
        plane = ((codes >> shift).bitwise_and_(mask) if shift else codes & mask).to(torch.uint8)
        if rest := codes.shape[-1] % (8 // width):
            plane = torch.nn.functional.pad(plane, (0, 8 // width - rest))
        slices = plane.unflatten(-1, (8 // width, -1)).unbind(-2)
        # On a CPU, multiply-add on bytes is three times as fast as shifts.
        packed.append(reduce(lambda above, field: torch.add(field, above, alpha=2**width), reversed(slices)))
        del plane, slices  # before the next plane is allocated
    return torch.cat(packed, -1)


def unpack(packed: Tensor, count: int, bits: int) -> Tensor:
    """Invert :func:`pack`: return ``count`` integers per row, as ``uint8`` up to 8 bits and else as ``int64``."""
    dtype, codes = torch.uint8 if bits <= 8 else torch.int64, None
    planes = packed.split([-(-count * width // 8) for _, width in _planes(bits)], -1)
    for (shift, width), plane in zip(_planes(bits), planes, strict=True):
        shifts = on_device(tuple(range(0, 8, width)), packed.device, torch.uint8)[:, None]
        field = (plane.unsqueeze(-2) >> shifts).flatten(-2)[..., :count].bitwise_and_(2**width - 1)
        codes = field.to(dtype).contiguous() if codes is None else codes.add_(field, alpha=2**shift)
    return packed.new_zeros(*packed.shape[:-1], count) if codes is None else codes


def pack_groups(codes: Tensor, bits: int) -> Tensor:
    """Pack ``uint8`` codes as :func:`pack` would pack each :data:`GROUP`, so that the result can be cut between them.

    This computes on words of 8 bytes: a group has 8 words of codes, and a word for each bit of a packed code.
    """
    words = _transposed(codes.view(torch.int64).view(-1, 8))
    packed = _new_words(bits, words)
    for shift, width in _planes(bits):
        fields = (words >> shift).bitwise_and_(_low_bits(width)) if shift else words & _low_bits(width)
        fields = fields.unflatten(0, (-1, width)).bitwise_left_shift_(_places(width, codes.device))
        torch.sum(fields, 0, out=packed[shift : shift + width])
        del fields  # before the next plane is allocated
    return _transposed(packed).view(-1).view(torch.uint8)


def unpack_groups(packed: Tensor, bits: int) -> Tensor:
    """Invert :func:`pack_groups`."""
    words = _transposed(packed.view(-1).view(torch.int64).view(-1, bits))

    def plane(shift: int, width: int) -> Tensor:
        fields, places = _new_words(8, words), _places(width, packed.device)
        torch.bitwise_right_shift(words[shift : shift + width], places, out=fields.unflatten(0, (-1, width)))
        return fields.bitwise_and_(_low_bits(width))

    lowest, *higher = _planes(bits)
    codes = plane(*lowest)
    for shift, width in higher:
        codes.add_(plane(shift, width), alpha=2**shift)
    return _transposed(codes).view(-1).view(torch.uint8)


def _transposed(x: Tensor) -> Tensor:
    """Turn [groups, words] into [words, groups], or back. Only a CPU copies them, since it needs long rows."""
    return x.T[None].contiguous()[0] if x.is_cpu else x.T  # its special path for two dimensions is slower


def _new_words(count: int, like: Tensor) -> Tensor:
    """Return room for that many words of each group, in the memory layout of :func:`_transposed`."""
    groups = like.shape[1]
    return like.new_empty(count, groups) if like.is_cpu else like.new_empty(groups, count).T


def _low_bits(width: int) -> int:
    """Return the word in which the lowest ``width`` bits of each byte are set."""
    return int.from_bytes(bytes([2**width - 1] * 8), signed=True)


def _places(width: int, device: torch.device) -> Tensor:
    """Return the first bit of each field in a plane's byte, along the first of three dimensions."""
    return on_device(tuple(range(0, 8, width)), device).view(-1, 1, 1)


def _planes(bits: int) -> list[tuple[int, int]]:
    """Return the first bit and the width of each plane."""
    widths = [8] * (bits // 8) + [width for width in (4, 2, 1) if bits & width]
    return list(zip(accumulate(widths, initial=0), widths, strict=False))


def index_bytes(length: int, count: int) -> int:
    """Return the size of ``count`` encoded indices below ``length``."""
    low, size = _index_code(length, count)
    return packed_bytes(count, low) + packed_bytes(size, 1)


def encode_indices(indices: Tensor, length: int) -> Tensor:
    """Encode increasing indices below ``length`` in a size that depends only on ``length`` and their count.

    In the Elias-Fano code, the ``low`` lowest bits of each index are packed, and the rest is a one at ``(index >> low)
    + position`` of a bitmap. For more than a quarter of all indices, a bitmap of the indices themselves is shorter.
    """
    low, size = _index_code(length, len(indices))
    ones = (indices >> low) + torch.arange(len(indices), device=indices.device) if low else indices
    bitmap = torch.zeros(size or length, dtype=torch.uint8, device=indices.device).index_fill_(0, ones, 1)
    return torch.cat([pack(indices, low), pack(bitmap[:size], 1)])


def decode_indices(packed: Tensor, length: int, count: int) -> Tensor:
    """Invert :func:`encode_indices`: return ``count`` increasing indices."""
    low, size = _index_code(length, count)
    if count == length:
        return torch.arange(length, device=packed.device)
    lows, bitmap = packed.split([packed_bytes(count, low), packed_bytes(size, 1)])
    ones = unpack(bitmap, size, 1).nonzero().view(-1)
    high = ones - torch.arange(count, device=packed.device) if low else ones
    return high << low | unpack(lows, count, low)


@lru_cache
def _index_code(length: int, count: int) -> tuple[int, int]:
    """Return the number of low bits and the length of the bitmap for which the code is shortest."""
    codes = [(0, length), *((low, (length - 1 >> low) + count) for low in range(1, length.bit_length()))]
    best = min(codes, key=lambda code: packed_bytes(count, code[0]) + packed_bytes(code[1], 1))
    return best if count < length else (0, 0)
