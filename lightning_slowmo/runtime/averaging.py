"""The all-reduces of an outer loop: of a fragment at a sync, and of the whole model for validation and checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

from lightning_slowmo.communication.buckets import (
    Bucket,
    buckets,
    pipeline,
    precise,
)
from lightning_slowmo.communication.layout import WHOLE, Slices
from lightning_slowmo.communication.transfer import Transfer
from lightning_slowmo.communication.workers import all_reduce_bytes
from lightning_slowmo.compression import Identity, Uniform
from lightning_slowmo.runtime.anchors import write_average
from lightning_slowmo.runtime.compressed_all_reduce import ERRORS, CompressedMean
from lightning_slowmo.runtime.offload import at_rest
from lightning_slowmo.runtime.pending_sync import InFlight

EVAL_AVERAGE = CompressedMean(Uniform(), error_feedback=False)
"""The quantized all-reduce for validation and checkpoints between two syncs, if the algorithm itself compresses."""


def is_separable(average: Any) -> bool:
    """Return whether an all-reduce treats each tensor by itself, so that the processes of a node may divide them."""
    return average is None or (
        isinstance(average, CompressedMean) and isinstance(average.compressor, Uniform | Identity)
    )


def all_reduce(
    loop: Any, slices: Slices, buckets_of: Callable[[Slices], Iterable[Bucket]], exact: bool
) -> tuple[tuple[InFlight, ...], Transfer | None]:
    """Collective: average some rows of an outer loop's parameters.

    Returns:
        The all-reduces that stay in flight, and their transfer if it runs in the background.
    """
    in_flight: list[InFlight] = []
    counted = _counted_for_node(loop, slices, buckets_of, lambda _: None if exact else loop.average)
    with counted, loop.workers.in_background(loop.overlap > 0 and not loop.blocking_sync) as transfer:
        pipeline(_launch(loop, slices, bucket, exact, in_flight) for bucket in buckets_of(loop.shards.owned(slices)))
    if loop.blocking_sync:
        loop.shards.broadcast(slices)
    return tuple(in_flight), transfer


def _launch(loop: Any, slices: Slices, bucket: Bucket, exact: bool, in_flight: list[InFlight]) -> Callable[[], None]:
    """Launch the all-reduce of a bucket. The returned function waits for it, unless it joins ``in_flight``."""
    x = bucket.read()
    changes = exact or loop.overwritten or getattr(loop.average, "overwrites_input", True)
    sent = x if loop.blocking_sync else at_rest(loop, x, copy=bool(changes))
    x = x if changes else sent
    for index, p in enumerate(bucket.parameters):
        if p in loop.overwritten:  # the other workers do not know yet: send a pseudo-gradient of zero
            bucket.pieces(x)[index].copy_(loop.slow_bucket(bucket, "anchor").tensors[index])
            loop.state[p].pop(ERRORS[0], None)
    mean = cache(loop.senders.mean(x) if exact else loop.average(loop, bucket, x))
    if loop.blocking_sync:
        return lambda: write_average(loop, bucket, mean(), keep_digits=bool(loop.outer), slices=slices)
    in_flight.append(InFlight(bucket, sent, mean))
    return lambda: None


def load_eval_average(loop: Any) -> None:
    """Collective: average the parameters, reusing the result of a sync at this step where there is one."""
    known = set(loop.averaged_parameters() if loop.blocking_sync else ())
    if not loop.steps_since_sync and getattr(loop.average, "reduce_fn", None) is None:
        for bucket, _, mean in loop.in_flight:
            bucket.of().write(mean())
        known.update(p for sync in loop.pending_syncs if sync.overlapped for p in sync.slices)
    rest = {p: WHOLE for p in loop.trained_parameters() if p not in known}
    buckets_of = partial(buckets, loop.trained_groups(), loop.bucket_numel)
    with _counted_for_node(loop, rest, buckets_of, partial(_eval_average, loop)):
        pipeline(_launch_eval_average(loop, bucket) for bucket in buckets_of(loop.shards.owned(rest)))
    loop.shards.broadcast(dict.fromkeys(loop.trained_parameters(), WHOLE))


def _eval_average(loop: Any, bucket: Bucket) -> CompressedMean | None:
    """Return the compressed all-reduce of a bucket for a validation; None for an exact one."""
    quantize = loop.average is not None and all("anchor" in loop.state[p] for p in bucket.parameters)
    return EVAL_AVERAGE if quantize else None


def _launch_eval_average(loop: Any, bucket: Bucket) -> Callable[[], None]:
    compressed = _eval_average(loop, bucket)
    mean = compressed(loop, bucket, at_rest(loop, bucket.read())) if compressed else loop.senders.mean(bucket.read())
    return lambda: bucket.write(mean())


def _counted_for_node(
    loop: Any, slices: Slices, buckets_of: Callable[[Slices], Iterable[Bucket]], average_of: Callable[[Bucket], Any]
) -> AbstractContextManager[None]:
    """Return a context that counts the bytes of all processes of the node, from the layout of their shards."""
    if loop.shards.owners is None:
        return nullcontext()
    volume = 0
    for shard in loop.shards.split([*slices]):
        for bucket in buckets_of({p: slices[p] for p in shard}):
            if compressed := average_of(bucket):
                volume += compressed.bytes_sent(loop, bucket)
            else:
                nbytes = sum(bucket.sizes) * precise(bucket.tensors[0].dtype).itemsize
                volume += all_reduce_bytes(nbytes, loop.workers.size)
    return loop.workers.counted_as(volume)
