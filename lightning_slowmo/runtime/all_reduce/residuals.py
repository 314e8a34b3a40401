"""The slow state of a compressed all-reduce: the global parameters, and the error-feedback residuals."""

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.layout import WHOLE
from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges, Ownership
lazy from lightning_slowmo.runtime.all_reduce.chunks import Chunks
lazy from lightning_slowmo.runtime.base import Runtime

ERRORS = "error", "error of means"
"""State keys of a parameter's error-feedback residuals. That of the reduce-scatter has the parameter's shape. That of
the all-gather is a dictionary of the ranges that this worker owns, by the index of their first element."""


def global_parameters(runtime: Runtime, bucket: Bucket) -> Bucket:
    """Return the global parameters of a bucket, in the dtype of the model. Offloaded ones stay in host memory."""
    x, like = runtime.slow_bucket(bucket, "anchor"), bucket.tensors[0]
    x.tensors = [t.to(like.dtype) for t in x.tensors]
    return x


def first_residual(runtime: Runtime, bucket: Bucket) -> Bucket:
    """Return the error-feedback residual of what this worker sends of a bucket."""
    return runtime.slow_bucket(bucket, ERRORS[0], lambda x: x.new_zeros(x.shape))


def second_residual(runtime: Runtime, ranges: OwnedRanges, first: Bucket) -> Tensor:
    """Return the error-feedback residual of the ranges that this worker sends in the all-gather, as a vector.

    Residuals of ranges that have another owner now are added to ``first``, the bucket's :func:`first_residual`.
    """
    for p, at in ranges.given_up(runtime.state, ERRORS[1]):
        residual = runtime.state[p][ERRORS[1]].pop(at)
        elements = runtime.state[p][ERRORS[0]].view(-1)[at : at + len(residual)]
        Bucket([p], tensors=[elements]).add(residual, runtime.workers.size)
    return ranges.pack(runtime.state, ERRORS[1], first.tensors[0])


def chunk_ranges(runtime: Runtime, bucket: Bucket, chunks: Chunks) -> OwnedRanges:
    """Return the ranges of a bucket's parameters that are in this worker's chunk; the same object at each sync."""
    ownerships = []
    for index, (p, x) in enumerate(zip(bucket.parameters, bucket.tensors, strict=True)):
        start = (bucket.slices.get(p, WHOLE).start or 0) * x.shape[1:].numel()
        offset, length = chunks.owned.get(index, (0, 0))
        ownerships.append(Ownership(p, range(start, start + x.numel()), {start + offset: length} if length else {}))
    key = tuple((id(p), elements, *owned.items()) for p, elements, owned in ownerships)
    return runtime._owned_ranges.setdefault(key, OwnedRanges(ownerships))


def residuals(runtime: Runtime, bucket: Bucket, chunks: Chunks) -> tuple[Bucket, Tensor]:
    """Return the error-feedback residuals of the whole bucket, and as a vector of this worker's reduced chunk."""
    whole = first_residual(runtime, bucket)
    return whole, second_residual(runtime, chunk_ranges(runtime, bucket, chunks), whole)
