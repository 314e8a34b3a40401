"""The all-reduce of an outer loop's whole model, for validation and checkpoints between two syncs, and for the end."""

from collections.abc import Callable, Iterator
from sys import maxsize

from lightning_slowmo.communication.buckets import Bucket, as_one_group, buckets, cut_rows, pipeline
from lightning_slowmo.communication.layout import WHOLE, Slices
from lightning_slowmo.compression import Uniform
from lightning_slowmo.compression.quantizers import Unclipped
from lightning_slowmo.runtime.all_reduce.base import EXACT, BucketMean
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.offload import at_rest
lazy from lightning_slowmo.runtime.outer_loop import OuterLoop

EVAL_AVERAGE = CompressedMean(Uniform(), error_feedback=False)
"""The quantized all-reduce that is used if the algorithm itself compresses."""

FINAL_AVERAGE = CompressedMean(Unclipped(8), error_feedback=False)
"""The all-reduce that ends ``lean``. No later message could make up for a value that it clipped."""

FINAL_BUCKET = 2**23
"""Its most elements in a bucket. The last gradients are still alive, so its temporaries could set the peak memory."""


def load_average(loop: OuterLoop, quantized: CompressedMean, most: int = maxsize) -> None:
    """Collective: average the parameters, ``most`` elements at a time, reusing the result of a sync at this step."""
    known = set(loop.averaged_parameters() if loop.blocking_sync else ())
    if not loop.steps_since_sync and loop._all_reduce.yields_mean:
        for bucket, _, mean in loop.in_flight:
            bucket.of().write(mean())
        known.update(p for sync in loop.pending_syncs if sync.overlapped for p in sync.slices)
    rest, groups = {p: WHOLE for p in loop.trained_parameters() if p not in known}, as_one_group(loop.trained_groups())

    def buckets_of(slices: Slices) -> Iterator[Bucket]:
        for bucket in buckets(groups, min(loop.bucket_numel, most), slices):
            yield from cut_rows(bucket, most)

    def all_reduce_of(bucket: Bucket) -> BucketMean:
        has_anchors = all("anchor" in loop.state[p] for p in bucket.parameters)
        return quantized if loop.average is not None and has_anchors else EXACT

    def volume(slices: Slices) -> int:
        return sum(all_reduce_of(bucket).bytes_sent(loop, bucket) for bucket in buckets_of(slices))

    def launch(bucket: Bucket) -> Callable[[], None]:
        all_reduce = all_reduce_of(bucket)
        mean = all_reduce(loop, bucket, bucket.read() if all_reduce is EXACT else at_rest(loop, bucket.read()))
        return lambda: bucket.write(mean())

    with loop.shards.counting(rest, volume):
        pipeline(map(launch, buckets_of(loop.shards.owned(rest))))
    loop.shards.broadcast(dict.fromkeys(loop.trained_parameters(), WHOLE))
