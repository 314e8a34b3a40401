"""The runtime of :class:`~lightning_slowmo.Lean`.

A regular sync waits only for the previous sync's control message. So changed layers, requests to stop, NaN and the end
of a stream are acted on one sync later, and an average that includes a diverged worker is discarded.

A sync waits for the GPU once, to check its fragment for NaN and the weights for overwrites. With the default schedule,
outer steps fall on syncs, and no other step waits. An outer step between two syncs also checks for overwrites. The
strategies defer it to the next batch and wait for the optimizer's kernels, after which a hook may edit the weights.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.lean.all_reduce import BlockMean, OuterStep
from lightning_slowmo.algorithms.lean.blocks import block_shape, cut_between_blocks, snap_to_blocks
from lightning_slowmo.algorithms.lean.damping import dense_momenta, prepare_damping
from lightning_slowmo.algorithms.lean.embeddings import undo_elementwise_scaling
from lightning_slowmo.algorithms.lean.plan import Views
from lightning_slowmo.algorithms.lean.progress import MAX_GAIN, PROGRESS_KEYS, ProgressRule, inner_momentum
from lightning_slowmo.algorithms.lean.schedule import PERIODS, START, Stage
from lightning_slowmo.communication.buckets import Bucket, buckets, cut_rows, local_tensor, precise, rows_of
from lightning_slowmo.communication.layout import Slices
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Identity, Uniform
from lightning_slowmo.costs.period_tuner import SHORTEST
from lightning_slowmo.kernels import PLAIN, Kernels, kernels_for
from lightning_slowmo.runtime.all_reduce.evaluation import FINAL_AVERAGE, FINAL_BUCKET, load_average
from lightning_slowmo.runtime.all_reduce.residuals import first_residual
from lightning_slowmo.runtime.base import learning_rates
from lightning_slowmo.runtime.model_tensors import embedding_tables
from lightning_slowmo.runtime.muon_warning import WarnsOfMuon
from lightning_slowmo.runtime.optimizer_probes import has_sgd_momentum, proportional
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.packed_state import editing
from lightning_slowmo.runtime.pending_sync import PendingSync
lazy from lightning_slowmo.algorithms.lean.config import Lean

FEWEST_BUCKETS, SMALLEST_BUCKET = 8, 3 * 2**22
"""A model's blocks fill this many buckets, unless they would be smaller: an owner's temporaries take three buckets."""

FEWEST_FRAGMENTS, WHOLE_FRAGMENT = 3, 3 * 2**24
"""With that many fragments, each takes a single bucket up to this size, because a bucket costs a GPU 200 launches."""

FEW_WORKERS = 8
"""Up to this many workers take at least half of SGD's learning rate."""


def _is_half_precision(p: Tensor) -> bool:
    return p.dtype.to_real() != precise(p.dtype)


class LeanLoop(WarnsOfMuon):
    """The runtime of Lean.

    Attributes:
        last_rate: the largest learning rate of the last step.
        rising_until: the step at which the learning rate will not have risen for a period.
    """

    counters = (*OuterLoop.counters, "overlap", "last_rate", "rising_until")
    offloadable_keys = (*OuterLoop.offloadable_keys, *PROGRESS_KEYS)
    _residual_keys = (*OuterLoop._residual_keys, *PROGRESS_KEYS)

    _kernels: Kernels
    _over_muon = (
        "and lean orthogonalizes their mean again, which can raise the final loss well above DDP's: use the quantized "
        "strategy, or on the slowest links compare lean with the algorithm "
        "SlowMo(compressor=Uniform(3, fit_range=True)), which lost less only in short runs."
    )

    def __init__(self, config: Lean, optimizer: Optimizer, workers: Workers) -> None:
        loop = config.outer_loop()
        held = [p for group in optimizer.param_groups for p in group["params"]]
        self._kernels = kernels_for(held) if isinstance(loop.compressor, Uniform) else PLAIN
        average = BlockMean(loop.compressor or Identity(), config.match_row_norms, self._kernels)
        super().__init__(optimizer, workers, average=average, **loop.loop_arguments())
        self.config, self.schedule, self.blocking_sync = config, config.schedule(), False
        self.uses_previous_control = self.row_fragments = self.schedule.streamed
        self.period, self.fragments, _ = self.schedule.stage(0, 0, max(self.rates, default=0.0))
        self._has_outer_state = loop.outer_momentum != 0 or loop.outer_optimizer is not None
        self._plain_outer_step = loop.outer_lr == 1 and not self._has_outer_state
        self.sgd_share = self._lr_scale(workers.size)
        self.passive = workers.size == 1 and self._plain_outer_step
        self.last_rate, self.rising_until = 0.0, 0
        self._own_all_reduce = average  # an elastic worker that is alone syncs with another

    def _lr_scale(self, workers: int, elastic: bool = False) -> float:
        """Return the factor on SGD's rate. It is below a half only where the progress rule can make up for that."""
        if self.config.sgd_lr_scale != "auto":
            return self.config.sgd_lr_scale
        if workers > FEW_WORKERS and self.config.match_progress and self._plain_outer_step:
            return max(1 / MAX_GAIN, workers**-0.5)
        if elastic or (workers > 1 and has_sgd_momentum(self.optimizer)):
            return 0.5
        return max(0.5, workers**-0.5)

    def expect_workers(self, count: int) -> None:
        """Scale SGD's next steps for that many workers, also if another optimizer takes over."""
        self.sgd_share, self._inner_settings = self._lr_scale(count, elastic=True), ()

    def after_step(self) -> None:
        """Count an optimizer step, and note whether the learning rate has risen."""
        super().after_step()
        rate = max(learning_rates(self.optimizer), default=0.0)
        if rate > self.last_rate and self.steps > 1:  # the first rate has not risen from anything
            self.rising_until = self.steps + self.period * self.fragments
        self.last_rate = rate

    def progress_rule(self) -> ProgressRule | None:
        """Return the rule that lengthens this sync's outer steps; None if it does not apply."""
        if not self.config.match_progress or self._has_outer_state or self.workers.size == 1:
            return None
        shares = self.workers.shares or [1.0] * self.workers.size
        lr_scale = self.sgd_share if proportional(self.optimizer) else None
        max_base_gain = max(1.0, 0.5 / lr_scale) ** 0.5 if lr_scale and self.config.sgd_lr_scale == "auto" else 1.0
        period, rising = self.period * self.fragments, self.steps < self.rising_until
        beta, compressor = inner_momentum(self.optimizer), self._own_all_reduce.compressor
        return ProgressRule(period, beta, compressor, shares, lr_scale, rising, max_base_gain)

    @cached_property
    def tables(self) -> set[Tensor]:
        """The parameters that take the embedding step."""
        applies = self.config.embedding_step and isinstance(self.config.outer_loop().compressor, Uniform)
        tables = embedding_tables(self.module) if applies and self.module is not None else set()
        return tables.difference(self._aliases.values())  # other layers give these a dense update

    @property
    def _has_anchors(self) -> bool:
        return not self.passive

    def stage(self) -> Stage:
        """Return the current stage of the schedule."""
        schedule = self.schedule
        if self.steps < START and schedule.periods == PERIODS and not proportional(self.optimizer):
            schedule = replace(schedule, periods=SHORTEST, fragments=None)
        return schedule.stage(self.steps, self.epoch, max(learning_rates(self.optimizer), default=0.0))

    def next_period(self) -> int:
        """Return the steps until the next fragment is sent."""
        return self.stage().interval

    def sync(self) -> None:
        """Collective: launch the all-reduce of the next fragment, in the background if it is overlapped."""
        if self.passive:
            self.apply_now()  # this and the slow state may come from a checkpoint
            self.state.clear()
            self.steps_since_sync, self.syncs = 0, self.syncs + 1
            self.fragment_index = self.overlap = 0
            return
        _, fragments, self.overlap = self.stage()
        self._sync(fragments)

    def rows_sent_next(self) -> list[Tensor]:
        """See :class:`Runtime`."""
        fragments = self._layout[1]
        if not self.uses_previous_control or not len(fragments) == self.fragments == self.stage().fragments:
            return super().rows_sent_next()
        return [rows_of(local_tensor(p), rows) for p, rows in fragments[self.fragment_index].items()]

    def layout(self, parameters: Sequence[Tensor], count: int) -> list[Slices]:
        """Return the fragments of these parameters, and forget the plans of earlier fragments."""
        previous, fragments = self._layout[1], super().layout(parameters, count)
        if fragments is not previous:
            self._release()
        return fragments

    def _release(self) -> None:
        super()._release()
        self._own_all_reduce.release()

    def _divide_rows(self, parameters: Sequence[Tensor], count: int) -> list[Slices]:
        return [snap_to_blocks(fragment, self.tables) for fragment in super()._divide_rows(parameters, count)]

    def _average(self, slices: Slices, restarted: Slices, uncompressed: bool) -> PendingSync:
        if restarted:  # they leave gaps in a fragment, whose plans would pile up
            self._release()
        return super()._average(slices, restarted, uncompressed)

    def _may_regroup(self) -> bool:
        """Return whether the results for blocks are the same in any buckets."""
        return self._all_reduce.separable and not self.config.damp_momentum

    def bucket_limit(self) -> int:
        """Return the number of elements from which blocks are divided among several buckets and exchanges."""
        if not self._may_regroup() or self.bucket_numel <= SMALLEST_BUCKET:
            return self.bucket_numel
        if self.fragments >= FEWEST_FRAGMENTS:
            return WHOLE_FRAGMENT
        share = sum(p.numel() for p in self.trained_parameters()) // FEWEST_BUCKETS
        return min(self.bucket_numel, max(SMALLEST_BUCKET, share))

    def _buckets(self, slices: Slices) -> Iterator[Bucket]:
        """Return the buckets of a fragment. Each embedding table has its own, after the other tensors.

        A large matrix is cut into several, so that one is on the link while the next is encoded. Where results depend
        on the buckets, as a table's do, these keep the size ``bucket_numel``, and half precision is not cut.
        """
        groups, most, regroup = self.trained_groups(), self.bucket_limit(), self._may_regroup()
        of_blocks = [[p for p in group if p not in self.tables] for group in groups]
        if regroup:  # a GPU reduces neighbours of one width together
            of_blocks = [sorted(chain(*of_blocks), key=lambda p: block_shape(p).width)]
        for bucket in buckets(of_blocks, most, slices):
            cut = self.row_fragments and (regroup or not _is_half_precision(bucket.parameters[0]))
            yield from cut_between_blocks(bucket, most) if cut else [bucket]
        for bucket in buckets([[p for p in group if p in self.tables] for group in groups], 1, slices):
            cut = self.row_fragments and not _is_half_precision(bucket.parameters[0])
            yield from cut_rows(bucket, self.bucket_numel) if cut else [bucket]

    def _takes_outer_step(self, sync: PendingSync) -> bool:
        """Return False if the result simply becomes the global parameters; in half precision those have more digits."""
        return not self._plain_outer_step or any(map(_is_half_precision, sync.slices))

    def _apply_oldest(self) -> None:
        """Apply an outer step, and damp the momentum that opposes the resulting correction."""
        sync = self.pending_syncs[0]
        if not (self.config.damp_momentum and self.steps > sync.step and proportional(self.optimizer)):
            super()._apply_oldest()
            return
        dampers = [
            prepare_damping(self.optimizer, bucket, sent, self.slow_bucket(bucket, "anchor"))
            for bucket, sent, _ in sync.located().in_flight
        ]
        slices = sync.slices
        del sync  # so that the outer step frees its buffers
        super()._apply_oldest()
        while dampers:
            damp = dampers.pop()
            damp()
        if self.shards.owners:
            momenta = dense_momenta(self.optimizer, slices)
            with editing([*momenta.values()]) as values:
                self.shards.broadcast({p: slices[p] for p in momenta}, dict(zip(momenta, values, strict=True)))

    def _apply(self, sync: PendingSync) -> None:
        """Add an overlapped result to the global parameters, and continue from them, unless an optimizer steps."""
        if not sync.in_flight or self._takes_outer_step(sync):
            super()._apply(sync)
            return
        steps = self.steps - sync.step
        for bucket, sent, result in sync.in_flight:
            if isinstance(result, OuterStep):
                x, anchor, residual = result.plan.views(self)
                result.apply_to(anchor)
            else:  # from a checkpoint, or exact
                x, anchor, residual = Views.of(self, bucket)
                anchor.write(result())
            if bucket.parameters[0] in self.tables:
                x.add_to(sent, -1)
                torch._foreach_copy_(x.tensors, anchor.tensors)
                self._restore_progress(x, sent, steps)
            else:
                self._kernels.merge_progress(x, sent, anchor, self._kept_fraction(steps), residual, self.workers.share)
        self._own_all_reduce.recycle(sync.in_flight)

    def _kept_fraction(self, steps: int) -> float:
        """Return the fraction of the progress of some steps during an overlap that stays in the parameters."""
        keep = self.config.keep_local if steps else 1.0
        if keep == "auto":  # over SGD's momentum, progress that arrives a period late would resonate
            return 1.0 if has_sgd_momentum(self.optimizer) else 0.5
        return keep

    def _restore_progress(self, bucket: Bucket, minus_progress: Tensor, steps: int) -> None:
        """Keep a part of the progress made during the overlap, and add the rest to the next pseudo-gradient."""
        keep = self._kept_fraction(steps)
        minus_progress = minus_progress.to(bucket.tensors[0].device)
        bucket.add(minus_progress, -keep)
        if keep < 1:
            if bucket.parameters[0] in self.tables:
                undo_elementwise_scaling(self.optimizer, bucket, minus_progress.view(bucket.tensors[0].shape))
            first_residual(self, bucket).add(minus_progress, (keep - 1) * self.workers.share)

    def load_final_average(self) -> None:
        """Collective: all-reduce the pseudo-gradients in 8 bits; exactly if the syncs are not compressed."""
        if isinstance(self._own_all_reduce.compressor, Identity):
            self.mean()
        else:
            load_average(self, FINAL_AVERAGE, FINAL_BUCKET)

    def restart(self) -> None:
        """Continue from the current parameters, and drop the residuals, which contain earlier progress."""
        super().restart()
        self._drop_residuals()
