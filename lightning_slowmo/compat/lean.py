"""Arguments and rules of ``lean`` in 0.6 to 0.8, and in 0.4 and 0.5, where it was a configuration of IsoLoCo."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from math import inf
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.lean.auto import AutoLeanLoop
from lightning_slowmo.algorithms.lean.blocks import BLOCKS, Blocks, BlockShape
from lightning_slowmo.algorithms.lean.embeddings import undo_elementwise_scaling
from lightning_slowmo.algorithms.lean.loop import FEW_WORKERS, LeanLoop
from lightning_slowmo.communication.buckets import Bucket, cut_rows
from lightning_slowmo.communication.layout import matrix_shape
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compat.embedding_chunks import EmbeddingChunks, embedding_bytes
from lightning_slowmo.compression import Compressor, Uniform
from lightning_slowmo.engine._checkpoints.checkpoint import KEY
from lightning_slowmo.runtime.all_reduce.chunks import Chunks
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.row_rules import embedding_step, norm_matched_mean, orthogonalized_mean
from lightning_slowmo.runtime.schedules import shortest


class BlocksOf08(Blocks):
    """The blocks of 0.8, in which every tensor is one matrix and a block may have any size."""

    largest = 2**62

    def shape(self, p: Tensor) -> BlockShape:
        """See :class:`Blocks`."""
        return BlockShape(1, *matrix_shape(p))


RULES_OF_0_9 = "bounded_blocks", "may_shorten_steps"
"""Counters that say whether a run has started with today's blocks, and with the shorter steps of SGD for many workers.
The checkpoints of 0.8 lack them."""

for loop_class in (LeanLoop, AutoLeanLoop):
    loop_class.counters += RULES_OF_0_9  # type: ignore[assignment]
for rule in RULES_OF_0_9:
    setattr(LeanLoop, rule, True)


def restore_rules(loop: LeanLoop, counters: Mapping[str, Any]) -> None:
    """Give a loop that has loaded these counters the blocks and the steps of SGD with which its run has started."""
    vars(loop).update({rule: counters.get(rule, False) for rule in RULES_OF_0_9})
    loop.blocks = BLOCKS if counters.get("bounded_blocks") else BlocksOf08()
    loop.few_workers = FEW_WORKERS if counters.get("may_shorten_steps") else inf
    if loop.workers.size > FEW_WORKERS:
        loop.sgd_share = loop._lr_scale()


UNSPLIT_ROWS = 16
"""In a model with embedding tables, a matrix of at most this many rows had a single owner."""


class LeanMean(CompressedMean):
    """The all-reduce of 0.6 and 0.7, in which each worker owns an equal share of a bucket's rows."""

    def chunks(self, runtime: Any, bucket: Bucket, y: Tensor, units: Sequence[int] = ()) -> Chunks:
        """Return the chunks of a bucket; for an embedding table, also rescale ``y`` in place."""
        if bucket.parameters[0] in runtime.tables:
            table = y.view(bucket.tensors[0].shape)
            rms = undo_elementwise_scaling(runtime.optimizer, bucket, table)
            return EmbeddingChunks(runtime.senders, self.compressor, table, rms, embedding_step)  # type: ignore[arg-type]
        if runtime.tables:
            pairs = zip(bucket.sizes, self.rows(bucket), strict=True)
            units = [size if size <= UNSPLIT_ROWS * row else row for size, row in pairs]
        return super().chunks(runtime, bucket, y, units)

    def bytes_sent(self, runtime: Any, bucket: Bucket) -> int:
        """See :class:`CompressedMean`."""
        if bucket.parameters[0] not in runtime.tables:
            return super().bytes_sent(runtime, bucket)
        return embedding_bytes(runtime.workers.size, self.compressor, *bucket.tensors[0].shape)  # type: ignore[arg-type]


class _LoopOf07(LeanLoop):
    _divide_rows = OuterLoop._divide_rows
    _takes_outer_step = OuterLoop._takes_outer_step

    def _create_all_reduce(self, compressor: Compressor, match_row_norms: bool) -> LeanMean:
        return LeanMean(compressor, reduce_fn=norm_matched_mean if match_row_norms else orthogonalized_mean)

    def _may_regroup(self) -> bool:
        return False

    def _automatic_lr_scale(self) -> float:
        return max(0.5, self.workers.size**-0.5)

    def _automatic_keep_local(self) -> float:
        return 0.5

    def _cut(self, bucket: Bucket, most: int) -> list[Bucket]:
        return cut_rows(bucket, most)


class _AutoLoopOf07(_LoopOf07, AutoLeanLoop):
    pass


class LeanOf07(Lean):
    """Lean as in 0.7: without blocks and ``match_progress``, and with the same defaults over every optimizer."""

    def __repr__(self) -> str:
        return repr(with_rules_of(Lean, self))  # elastic workers compare it before a new one has loaded the run

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        loop = _AutoLoopOf07 if self.sync_every == "auto" else _LoopOf07
        return loop(replace(self, damp_momentum=self.damp_momentum is not False), optimizer, workers)


class LeanOf06(LeanOf07):
    """Lean as in 0.6: fragments are whole tensors, sent at the interval of the shortest period, one at a time."""

    streamed = False


LeanOf06.__name__ = LeanOf07.__name__ = "Lean"  # the name that checkpoints store


def with_rules_of(version: type[Lean], lean: Lean) -> Lean:
    """Return the same arguments as a configuration of one version's class."""
    return version(**{field.name: getattr(lean, field.name) for field in fields(Lean)})


def lean_of_0_6(lean: Lean) -> Lean:
    """Return the configuration that the same arguments gave in 0.6."""
    return with_rules_of(LeanOf06, lean)


def lean_of_0_5(lean: Lean) -> Algorithm:
    """Return the configuration that the same arguments gave in 0.5.

    Without overlap, as with elastic workers, Lean itself continues from the state of 0.5.
    """
    if lean.overlap == 0 or lean.sync_every == "auto":
        return lean_of_0_6(lean)
    shared = {field.name: getattr(lean, field.name) for field in fields(DiLoCo)}
    shared["overlap"] = (
        lean.overlap if isinstance(lean.overlap, int) else min(2, shortest(lean.outer_loop().sync_every))
    )
    if isinstance(lean.compressor, Uniform):
        shared["compressor"] = replace(lean.compressor, fit_range=False)
    return IsoLoCo(**shared, as_far=lean.match_row_norms and bool(lean.compressor), sgd_share=lean.sgd_lr_scale)


def accept_iso_loco(engine: Any, checkpoint: Mapping[str, Any], _file: str, _rank: Any, io: Any, _: Any) -> Any:
    """Let Lean with a fixed schedule load a checkpoint that IsoLoCo has saved."""
    algorithm, shared = engine.algorithm, checkpoint.get(KEY, {})
    if isinstance(algorithm, Lean) and algorithm.sync_every != "auto" and shared.get("algorithm") == "IsoLoCo":
        checkpoint = {**checkpoint, KEY: shared | {"algorithm": "Lean"}}
    return checkpoint, io
