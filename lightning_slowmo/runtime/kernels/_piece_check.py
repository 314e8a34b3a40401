"""Compiles the Triton kernels before the first step, and admits them only if they give the plain kernels' bytes."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from functools import cache
from textwrap import shorten

import torch
from torch import Tensor

from lightning_slowmo.runtime.kernels import SWITCH
from lightning_slowmo.runtime.kernels._piece import Piece, Placement, Span
from lightning_slowmo.runtime.kernels.groups import GROUP, GroupQuantizer

DTYPES = frozenset({torch.float32, torch.bfloat16, torch.float16})
OLDEST_CAPABILITY = 8, 0


def checked_kernels(
    device: torch.device, dtypes: Iterable[torch.dtype], bits: int, place: Placement
) -> dict[torch.dtype, type[Piece]]:
    """Return Triton's kernels for the dtypes that they serve on a device. After a failure, warn and return none."""
    choice, served = os.environ.get(SWITCH), DTYPES.intersection(dtypes)
    if choice == "plain" or not served or (device.type != "cuda" and choice != "triton"):
        return {}
    if type(torch.empty(0, device=device)) is not Tensor:  # under a dispatch mode, a tensor may have no address
        return {}
    kind = _load_triton(device, served, bits, place)
    return dict.fromkeys(served, kind) if kind else {}


@cache
def _load_triton(
    device: torch.device, dtypes: frozenset[torch.dtype], bits: int, place: Placement
) -> type[Piece] | None:
    try:
        _require_support(device)
        from lightning_slowmo.runtime.kernels._triton_piece import TritonPiece, private_cache

        with private_cache(), torch.cuda.device(device) if device.type == "cuda" else nullcontext():
            for dtype in dtypes:
                for spans, bucket, words in samples(device, dtype, place):
                    arguments = spans, dtype, place, GroupQuantizer(bits)
                    require_equal(TritonPiece(*arguments), Piece(*arguments), bucket, words)
    except Exception as error:
        cause = shorten(f"{type(error).__name__}: {error}", 300)  # the compiler's errors take pages
        warnings.warn(
            f"The Triton kernels cannot be used on {device} ({cause}), so this rank's quantized all-reduce takes the "
            f"slower plain kernels. Remove that cause, or set {SWITCH}=plain.",
            stacklevel=2,
        )
        return None
    return TritonPiece


def _require_support(device: torch.device) -> None:
    if device.type != "cuda":
        if os.environ.get("TRITON_INTERPRET") != "1":
            raise RuntimeError("on a CPU they need TRITON_INTERPRET=1")
    elif (found := torch.cuda.get_device_capability(device)) < OLDEST_CAPABILITY:
        raise RuntimeError(f"Triton needs compute capability 8.0, and this GPU has {found[0]}.{found[1]}")


def samples(device: torch.device, dtype: torch.dtype, place: Placement) -> Iterator[tuple[list[Span], Tensor, Tensor]]:
    """Yield spans, a bucket and words for every variant of the kernels: with aligned groups, and with others.

    Each owner gets more than a tile of groups, the last one gets padding, and further elements guard both ends.
    """
    owners = min(place.worker_sizes) * len(place.worker_sizes)
    generator, groups, limits = torch.Generator("cpu").manual_seed(0), 19 * owners - 1, torch.finfo(dtype)
    for start in GROUP, GROUP + 1:
        first = Span(start, 8 * GROUP, groups - 8)
        exact = Span(first.start + first.length, 4 * owners + 4, None)
        last = Span(exact.start + exact.length, (groups - 8) * GROUP, 0)
        bucket = torch.randn(last.start + last.length + GROUP, generator=generator, dtype=torch.float32, device="cpu")
        difficult = bucket.narrow(0, first.start, first.length).view(-1, GROUP)
        difficult[0] = 0
        difficult[1] *= limits.tiny
        difficult[2] *= limits.max / 16
        difficult[3, 5], difficult[4, 40] = -torch.inf, torch.nan
        words = torch.randint(
            -(2**31), 2**31, (2, groups + GROUP), generator=generator, dtype=torch.int32, device="cpu"
        )
        yield [first, exact, last], bucket.to(device, dtype), words.to(device)


def run_alone(piece: Piece, bucket: Tensor, words: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield each kernel's name and result, with this process's own messages in the place of its peers'."""
    gradients = bucket
    if piece.hierarchical:
        rows = piece.split(bucket)
        yield "split", rows
        gradients = torch.stack([rows[rank % piece.shards] for rank in range(piece.place.processes)])
    sent = piece.encode(gradients, words)
    yield "encode", sent
    yield "average", piece.average(sent, words)
    piece.decode(torch.cat([sent] * piece.shards), bucket)
    yield "decode", bucket


def require_equal(fused: Piece, plain: Piece, bucket: Tensor, words: Tensor) -> None:
    """Raise a RuntimeError that names the first kernel whose results differ. All NaNs count as equal."""
    runs = run_alone(fused, bucket.clone(), words), run_alone(plain, bucket.clone(), words)
    for (name, found), (_, expected) in zip(*runs, strict=True):
        differs = (found != expected) | (found.signbit() != expected.signbit())
        if count := int((differs & ~(found.isnan() & expected.isnan())).sum()):
            raise RuntimeError(
                f"{name} differs from the plain kernel in {count} of {found.numel()} values, for {bucket.dtype}"
            )
