"""What Lean's all-reduce derives from the blocks of a bucket. It is computed once, and reused at every sync."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import groupby

from torch import Tensor

from lightning_slowmo.algorithms.lean.blocks import block_shape, blocks_of
from lightning_slowmo.communication.buckets import Bucket, precise
from lightning_slowmo.communication.layout import WHOLE
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor
from lightning_slowmo.compression.owner_messages import owner_messages
from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges, Ownership


class BucketLayout:
    """The messages of a bucket, and the blocks that this worker owns in it.

    Args:
        bucket: the bucket.
        owners: for each parameter, the owners of its blocks, by their first row.
        compressor: compressor of all messages.
        workers: the workers that train together.
        bounded: as for :func:`~lightning_slowmo.algorithms.lean.blocks.block_shape`.

    Attributes:
        messages: the wire format of all blocks.
        own_message: the wire format of this worker's blocks; None if it owns none.
        owned: the ranges of this worker's blocks.
        widths: the row length of each of them; 1 for a vector, which a matrix of one row is too.
        runs: for consecutive blocks of one width, that width and their heights.
    """

    def __init__(
        self,
        bucket: Bucket,
        owners: Mapping[Tensor, Mapping[int, int]],
        compressor: Compressor,
        workers: Workers,
        bounded: bool,
    ) -> None:
        lengths: list[int] = []
        ranks: list[int] = []
        ownerships = []
        self.widths: list[int] = []
        for p in bucket.parameters:
            blocks, owner_of = blocks_of(p, bucket.slices.get(p, WHOLE), bounded), owners[p]
            width = block_shape(p, bounded).width * (2 if p.is_complex() else 1)
            lengths += [len(rows) * width for rows in blocks]
            ranks += [owner_of[rows.start] for rows in blocks]
            owned = {rows.start * width: len(rows) * width for rows in blocks if owner_of[rows.start] == workers.rank}
            ownerships.append(Ownership(p, range(blocks[0].start * width, blocks[-1].stop * width), owned))
            self.widths += [width if p.dim() > 1 and len(p) > 1 else 1] * len(owned)
        dtype = precise(bucket.tensors[0].dtype)
        self.messages = owner_messages(compressor, tuple(lengths), tuple(ranks), workers.size, dtype)
        self.own_message = self.messages.of_owner(workers.rank) if self.widths else None
        self.owned = OwnedRanges(ownerships)
        by_width = groupby(zip(self.widths, self.owned.lengths, strict=True), key=lambda block: block[0])
        self.runs = [(width, [length // width for _, length in run]) for width, run in by_width]
