"""Admits Triton's and numba's kernels of the quantized all-reduce only if they give the plain kernels' bytes."""

import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache
from itertools import pairwise, zip_longest
from textwrap import shorten

import torch
from torch import Tensor

from lightning_slowmo.kernels.plain import SWITCH
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Residuals, Rounding, Span
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS, plain_quantizer

DTYPES = frozenset({torch.float32, torch.bfloat16, torch.float16})

OLDEST_CAPABILITY = 7, 0
"""That of a V100. Triton supports 8.0 and newer, so older cards rely on the check."""

MATRICES, VECTORS = 48, 256
"""The spans of a large sample. A piece of ResNet-50 has up to 54."""

GROUPS_PER_OWNER, ELEMENTS_PER_OWNER = 34, 2100
"""The size of a large sample. A piece of ResNet-50 has up to 1,824 exact elements per owner."""

TILES_PER_OWNER = 5
"""With two owners, that gives a matrix of three bands of two tiles, and three further tiles."""


def checked_kernels(
    device: torch.device, dtypes: Iterable[torch.dtype], bits: int, place: Placement, error_feedback: bool = False
) -> dict[torch.dtype, type[Piece]]:
    """Return Triton's kernels for the dtypes that they serve on a device. After a failure, warn and return none."""
    choice, served = os.environ.get(SWITCH), DTYPES.intersection(dtypes)
    if choice == "plain" or not served or (device.type != "cuda" and choice != "triton"):
        return {}
    if type(torch.empty(0, device=device)) is not Tensor:  # under a dispatch mode, a tensor may have no address
        return {}
    kind = _load_triton(device, served, bits, place, error_feedback)
    return dict.fromkeys(served, kind) if kind else {}


@cache
def _load_triton(
    device: torch.device, dtypes: frozenset[torch.dtype], bits: int, place: Placement, error_feedback: bool = False
) -> type[Piece] | None:
    try:
        _require_support(device)
        from lightning_slowmo.quantized.kernels.triton_cache import private_cache
        from lightning_slowmo.quantized.kernels.triton_piece import GuardedPiece, TritonPiece

        with private_cache(), torch.cuda.device(device) if device.type == "cuda" else nullcontext():
            for dtype in dtypes:
                _check(GuardedPiece, device, dtype, bits, place, error_feedback)
    except Exception as error:
        cause = shorten(f"{type(error).__name__}: {error}", 300)  # the compiler's errors take pages
        warnings.warn(
            f"The Triton kernels cannot be used on {device} ({cause}), so this rank's quantized all-reduce takes the "
            f"slower plain kernels. Remove that cause, or set {SWITCH}=plain.",
            stacklevel=2,
        )
        return None
    return TritonPiece


@cache
def passes_on_cpu(kind: type[Piece], quantizer: Callable[[int], GroupQuantizer], tiled: bool = False) -> bool:
    """Return whether a CPU's kernels give the plain bytes for each pair of options; warn if they do not."""
    cpu, single, nodes = torch.device("cpu"), Placement((1, 1), 1), Placement((2, 2), 2)
    cases = [(4, single, False), (4, nodes, True), (8, nodes, False), (8, single, True)]
    try:
        for bits, place, error_feedback in cases + [(TILE_BITS, single, False), (TILE_BITS, nodes, False)] * tiled:
            spans, bucket, words = next(samples(cpu, torch.float32, place, bits))
            plain = Piece(spans, bucket.dtype, place, plain_quantizer(bits))
            fused = kind(spans, bucket.dtype, place, quantizer(bits))
            require_equal(fused, plain, bucket, sample_residuals(plain, cpu) if error_feedback else words)
    except Exception as error:
        warnings.warn(
            f"The fused kernels cannot be used on this CPU ({type(error).__name__}: {error}), so this rank's quantized "
            f"all-reduce takes the slower plain kernels. Upgrade numba, or set {SWITCH}=plain.",
            stacklevel=2,
        )
        return False
    return True


def _require_support(device: torch.device) -> None:
    if device.type != "cuda":
        if os.environ.get("TRITON_INTERPRET") != "1":
            raise RuntimeError("on a CPU they need TRITON_INTERPRET=1")
    elif (found := torch.cuda.get_device_capability(device)) < OLDEST_CAPABILITY:
        raise RuntimeError(f"they need compute capability 7.0, and this GPU has {found[0]}.{found[1]}")


def _check(
    kind: type[Piece],
    device: torch.device,
    dtype: torch.dtype,
    bits: int,
    place: Placement,
    error_feedback: bool = False,
) -> None:
    """Compare all samples: the large ones as the last rank of the last worker, and the others as the first."""
    first = place._replace(rank=0, worker=0)
    last = place._replace(rank=min(place.worker_sizes) - 1, worker=len(place.worker_sizes) - 1)
    for spans, bucket, words in samples(device, dtype, place, bits):
        arguments = spans, dtype, last if len(spans) > 1 else first, plain_quantizer(bits)
        plain = Piece(*arguments)
        require_equal(kind(*arguments), plain, bucket, sample_residuals(plain, device) if error_feedback else words)


def samples(
    device: torch.device, dtype: torch.dtype, place: Placement, bits: int = 4
) -> Iterator[tuple[list[Span], Tensor, Tensor]]:
    """Yield spans, a bucket and words for every variant of the kernels: with aligned groups, and with others.

    Each variant gets a large piece of many spans, and a part of one matrix. In one of them each owner has an even
    number of groups, and in the other an odd one. The last sample has no groups. The last owner always gets padding.
    With 2 bits, the same holds for tiles.
    """
    owners, generator = min(place.worker_sizes) * len(place.worker_sizes), torch.Generator("cpu").manual_seed(0)
    for offset in 0, 1:
        vectors = _parts((ELEMENTS_PER_OWNER + offset) * owners - 1, VECTORS)
        if bits == TILE_BITS:
            large = _tiled_spans((TILES_PER_OWNER + offset) * owners - 1, vectors, offset)
            small = _tiled_spans(1, [], offset)
        else:
            large = _spans(_parts((GROUPS_PER_OWNER + offset) * owners - 1, MATRICES), vectors, offset)
            small = _spans([(3 + offset) * owners - 1], [], offset)
        yield _sample(large, generator, device, dtype)
        yield _sample(small, generator, device, dtype)
    yield _sample(_spans([], [5 * owners - 1], 0), generator, device, dtype)


def sample_residuals(piece: Piece, device: torch.device) -> Residuals:
    """Return random residuals, of which some are clamped in a sample's groups, and some are dropped."""
    residuals, generator = piece.new_residuals(device), torch.Generator("cpu").manual_seed(0)
    for residual in residuals:
        residual.copy_(torch.randn(residual.shape, generator=generator, dtype=torch.float32, device="cpu") ** 5)
    return residuals


def _parts(total: int, count: int) -> list[int]:
    """Return ``count`` positive numbers with a given sum, of which the later ones tend to be larger."""
    ends = [index + (total - count) * index**2 // count**2 for index in range(count + 1)]
    return [end - start for start, end in pairwise(ends)]


def _spans(matrices: Sequence[int], vectors: Sequence[int], offset: int) -> list[Span]:
    """Return spans of so many groups and exact elements in turns, with gaps between them that no kernel may write.

    They start ``offset`` elements after an aligned place. As in DDP's buckets, the matrices are in reverse order.
    """
    spans, start, group = [], GROUP + offset, sum(matrices)
    for groups, elements in zip_longest(matrices, vectors, fillvalue=0):
        group -= groups
        for length, first_group in (groups * GROUP, group), (elements, None):
            if length:
                spans.append(Span(start, length, first_group))
                start += 8 * (length // 8 + 1)
    return spans


def _tiled_spans(tiles: int, vectors: Sequence[int], offset: int) -> list[Span]:
    """Return exact spans, and then so many tiles in matrices whose rows have gaps. The first is two tiles wide."""
    spans, group = _spans([], vectors, offset), tiles * GROUP
    while group:
        width = 2 * GROUP if group == tiles * GROUP > 2 * GROUP else GROUP
        groups, start = min(3 * width, group // width * width), 8 * (spans[-1].end // 8 + 1) if spans else GROUP
        group -= groups
        spans.append(Span(start + offset, groups * GROUP, group, width, width + 8 + offset))
    return spans


def _sample(
    spans: list[Span], generator: torch.Generator, device: torch.device, dtype: torch.dtype
) -> tuple[list[Span], Tensor, Tensor]:
    """Return spans with random gradients and words. If there are enough groups or tiles, six are difficult ones."""
    limits, matrices = torch.finfo(dtype), [span for span in spans if span.group is not None]
    bucket = torch.randn(spans[-1].end + GROUP, generator=generator, dtype=torch.float32, device="cpu")
    units: list[Tensor] = []
    for span in matrices:
        units += [tile for band in span.of(bucket) for tile in band] if span.is_tiled else span.of(bucket).split(GROUP)
    groups = sum(span.length for span in matrices) // GROUP
    if groups > MATRICES and len(units) > 6:
        zero, tiny, huge, infinite, undefined, masked = units[:6]
        zero.zero_()
        masked[::2] *= 0  # with both signs
        masked[..., 7] = 0
        tiny.mul_(limits.tiny)
        huge.mul_(limits.max / 16)
        infinite[5], undefined[40] = -torch.inf, torch.nan
    shape = 2, groups + GROUP
    words = torch.randint(-(2**31), 2**31, shape, generator=generator, dtype=torch.int32, device="cpu")
    return spans, bucket.to(device, dtype), words.to(device)


def run_alone(piece: Piece, bucket: Tensor, rounding: Rounding) -> Iterator[tuple[str, Tensor]]:
    """Yield each kernel's name and result, with this process's own messages in the place of its peers'.

    Error feedback updates a copy of the residuals, which are results too.
    """
    if isinstance(rounding, Residuals):
        rounding = Residuals(rounding.worker.clone(), rounding.owner.clone())
    gradients = bucket
    if piece.hierarchical:
        rows = piece.split(bucket)
        yield "split", rows
        gradients = torch.stack([rows[rank % piece.shards] for rank in range(piece.place.processes)])
    sent = piece.encode(gradients, rounding)
    yield "encode", sent
    yield "average", piece.average(sent, rounding)
    if isinstance(rounding, Residuals):
        yield "encode's residual", rounding.worker
        yield "average's residual", rounding.owner
    piece.decode(_messages_of_all_shards(piece, sent), bucket)
    yield "decode", bucket


def _messages_of_all_shards(piece: Piece, sent: Tensor) -> Tensor:
    """Return the messages once for each shard. Their contents are rotated, so that a wrong shard's would show."""
    means = sent.repeat(piece.shards, 1)
    for shard, messages in enumerate(means.split(piece.workers)[1:], 1):
        for part in piece._exact(messages), piece._records(messages):
            part.copy_(part.roll(shard, 1))
    return means


def require_equal(fused: Piece, plain: Piece, bucket: Tensor, rounding: Rounding) -> None:
    """Raise a RuntimeError that names the first kernel whose results differ. All NaNs count as equal."""
    runs = run_alone(fused, bucket.clone(), rounding), run_alone(plain, bucket.clone(), rounding)
    for (name, found), (_, expected) in zip(*runs, strict=True):
        differs = (found != expected) | (found.signbit() != expected.signbit())
        if count := int((differs & ~(found.isnan() & expected.isnan())).sum()):
            raise RuntimeError(
                f"{name} differs from the plain kernel in {count} of {found.numel()} values, for {bucket.dtype}"
            )
