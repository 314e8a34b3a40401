"""What Lean's all-reduce derives from a fragment's layout. It is computed once, and each sync only replays it.

A plan is kept until the fragments or the workers change. On a GPU, Python's work per sync then grows with the buckets
and tensors, and not with the blocks. The exceptions are compressors other than ``Uniform``, and a bucket whose blocks'
sizes have no large common divisor, as with a bias of odd length: it is copied block by block.
"""

from collections.abc import Sequence
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lightning_slowmo.algorithms.lean.blocks import block_shape, blocks_of
from lightning_slowmo.algorithms.lean.progress import is_thin
from lightning_slowmo.communication.buckets import Bucket, precise
from lightning_slowmo.communication.layout import WHOLE, consecutive, local_shard
from lightning_slowmo.compression import Compressor, Uniform
from lightning_slowmo.compression.owner_messages import ROW_HEADER, WHOLE_BUCKET, RowUniform, owner_messages
from lightning_slowmo.compression.rearrangement import Rearrangement
from lightning_slowmo.compression.table import GPU_TILE
from lightning_slowmo.kernels.owned_blocks import OwnedBlocks
from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges, Ownership
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS, first_residual
from lightning_slowmo.runtime.base import Runtime
lazy from lightning_slowmo.algorithms.lean.loop import LeanLoop

Owners = dict[Tensor, dict[int, int]]
"""For each parameter, the workers that reduce its blocks, by their first row."""


class Views(NamedTuple):
    """A bucket's rows of the parameters, of the global parameters and of the first error-feedback residual."""

    parameters: Bucket
    anchor: Bucket
    residual: Bucket

    @classmethod
    def of(cls, runtime: Runtime, bucket: Bucket) -> Views:
        """Return views of the current memory."""
        return cls(bucket.of(), runtime.slow_bucket(bucket, "anchor"), first_residual(runtime, bucket))


class BucketPlan:
    """The messages of a bucket, and the blocks that this worker owns in it.

    A bucket of an embedding table has one block per worker, and these have equally many rows.

    Attributes:
        is_table: whether the bucket is of an embedding table.
        wire: the format of the messages for all owners.
        rms_sizes: the bytes of the second moments that each owner of a table's rows receives, too.
        owned: the blocks of this worker; None if it owns none.
        ranges: their places in the parameters.
        thin: whether each of them is of a thin matrix.
    """

    def __init__(self, loop: LeanLoop, bucket: Bucket, owners: Owners, compressor: Compressor) -> None:
        workers, self.is_table = loop.senders, bucket.parameters[0] in loop.tables
        lengths: list[int] = []
        ranks: list[int] = []
        widths: list[int] = []
        ownerships = []
        for p, x in zip(bucket.parameters, bucket.tensors, strict=True):
            rows = bucket.slices.get(p, WHOLE)
            if self.is_table:
                width, blocks = x.shape[1], _equal_shares(rows.start or 0, len(x), workers.size)
            else:
                width = block_shape(p).width * (2 if p.is_complex() else 1)
                blocks = [(block, owners[p][block.start]) for block in blocks_of(p, rows)]
            lengths += [len(block) * width for block, _ in blocks]
            ranks += [owner for _, owner in blocks]
            owned = {block.start * width: len(block) * width for block, owner in blocks if owner == workers.rank}
            ownerships.append(Ownership(p, range(blocks[0][0].start * width, blocks[-1][0].stop * width), owned))
            widths += [width if p.dim() > 1 and len(p) > 1 else 1] * len(owned)  # a matrix of one row is a vector
        self.bucket, self.ranges = bucket, OwnedRanges(ownerships)
        self.thin = np.array([not self.is_table and is_thin(p) for p, _, owned in ownerships for _ in owned], bool)
        if self.is_table and isinstance(compressor, Uniform):
            compressor = RowUniform(compressor.bits, width, compressor.fit_range)
        dtype = precise(bucket.tensors[0].dtype)
        tile = GPU_TILE if loop._offload else WHOLE_BUCKET
        self.wire = owner_messages(compressor, tuple(lengths), tuple(ranks), workers.size, dtype, tile)
        self.owned = OwnedBlocks(self.wire.of_owner(workers.rank), widths) if widths else None
        heights = (sum(self.wire.segments.get(rank, ())) // width for rank in range(workers.size))
        self.rms_sizes = [height * ROW_HEADER.itemsize * self.is_table for height in heights]
        self._views: tuple[list[int | None], Views] | None = None

    def views(self, runtime: Runtime) -> Views:
        """Return the bucket's views, which are made again if a tensor has been replaced, as by a rollback.

        The views keep their memory alive, so no other tensor can have taken one of its addresses.
        """
        if self._views is None or self._views[0] != self._addresses(runtime):
            views = Views.of(runtime, self.bucket)
            self.bucket, self._views = views.parameters, (self._addresses(runtime), views)
        return self._views[1]

    def _addresses(self, runtime: Runtime) -> list[int | None]:
        tensors: list[Tensor | None] = []
        for p in self.bucket.parameters:
            state = runtime.state[p]
            tensors += local_shard(p), state.get("anchor"), state.get(ERRORS[0])
        return [None if x is None else x.data_ptr() for x in tensors]


def _equal_shares(first: int, count: int, workers: int) -> list[tuple[range, int]]:
    """Divide rows among the workers; return those of each worker that gets any, with its rank."""
    bounds = pairwise(first + count * rank // workers for rank in range(workers + 1))
    return [(range(start, end), rank) for rank, (start, end) in enumerate(bounds) if end > start]


class Frame:
    """Sorts several *fields* by owner, so that they take one collective. A field has some bytes for each owner.

    Args:
        fields: for each field, its bytes for each owner.

    Attributes:
        sizes: the bytes of all fields for each owner.
        lengths: the bytes of each field for all owners.
        by_owner: turns the concatenated fields into the concatenated messages for the owners.
    """

    def __init__(self, fields: Sequence[Sequence[int]]) -> None:
        self.fields, self.lengths = fields, [*map(sum, fields)]
        self.sizes = [sum(column) for column in zip(*fields, strict=True)]
        moves, source, targets = [], 0, [*accumulate(self.sizes, initial=0)]
        for field in fields:
            for owner, size in enumerate(field):
                moves.append((source, targets[owner], size))
                source, targets[owner] = source + size, targets[owner] + size
        self.by_owner = Rearrangement(moves, source, source)

    def of_owner(self, rank: int) -> list[int]:
        """Return the bytes of each field in one owner's message."""
        return [field[rank] for field in self.fields]


class ExchangePlan:
    """Buckets that share one reduce-scatter and one all-gather.

    Attributes:
        scatter: the frame of the reduce-scatter: each bucket's messages, and then the tables' second moments.
        gather: the frame of the all-gather, which has only the messages.
    """

    def __init__(self, buckets: Sequence[BucketPlan]) -> None:
        self.buckets, messages = buckets, [plan.wire.sizes for plan in buckets]
        self.scatter = Frame([*messages, *(plan.rms_sizes for plan in buckets if plan.is_table)])
        self.gather = Frame(messages)


def plan_exchanges(buckets: Sequence[BucketPlan], most: int) -> list[ExchangePlan]:
    """Return one exchange for buckets on one device, or a pipeline of several if they exceed ``most`` elements."""
    exchanges = []
    for _, on_device in groupby(buckets, key=lambda plan: plan.bucket.tensors[0].device):
        plans = [*on_device]
        runs = consecutive([plan.wire.starts[-1] for plan in plans], most)
        exchanges += [ExchangePlan(plans[run.start : run.stop]) for run in runs]
    return exchanges
