"""The outer loop of Local SGD, SlowMo, BMUF and DiLoCo: local steps, an average, and a step of an outer optimizer.

Every ``sync_every`` steps the workers average their parameters. The *pseudo-gradient* is the global parameters (stored
as ``anchor``) minus that average. The *outer optimizer* steps along it to the next global parameters. The algorithms
differ only in this optimizer. Line numbers refer to Algorithm 1 of the SlowMo paper, which
:mod:`~lightning_slowmo.algorithms.slowmo` lists.

The outer step is deferred to the start of the next training batch. Until then the parameters contain the plain average,
which matches the batch-norm statistics, and which validation and checkpoints see.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import (
    Bucket,
    as_one_group,
    bucket_numel,
    buckets,
    local_tensor,
    pipeline,
    preserving,
)
from lightning_slowmo.communication.layout import WHOLE, Slices
from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.communication.transfer import Transfer
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.kernels import kernels_for_messages
from lightning_slowmo.profiling import labelled
from lightning_slowmo.runtime import anchors
from lightning_slowmo.runtime import fragments as fragment_schedule
from lightning_slowmo.runtime.all_reduce.base import EXACT, Average, FragmentMean, as_fragment_mean
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.all_reduce.evaluation import EVAL_AVERAGE, load_average
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.base import Runtime, average
from lightning_slowmo.runtime.enclosing import EnclosingRuntime
from lightning_slowmo.runtime.inner_state import InnerBuffers, treat_inner_state
from lightning_slowmo.runtime.node_shards import NodeShards
from lightning_slowmo.runtime.pending_sync import InFlight, PendingSync
from lightning_slowmo.runtime.schedules import PostLocal, Ramp, Schedule, as_schedule

OuterOptimizer = Callable[[Iterable[Any]], Optimizer]
"""Creates an optimizer from parameter groups, as ``functools.partial(torch.optim.Adam, lr=1e-3)`` does."""


def _discard(in_flight: Iterable[InFlight]) -> None:
    """Wait for all-reduces whose results are not needed."""
    for _, _, mean in in_flight:
        mean()


class OuterLoop(EnclosingRuntime):
    """Local steps, followed by an average and a step of an outer optimizer.

    Args:
        optimizer: the inner optimizer.
        workers: the workers that train together.
        sync_every: the number of inner steps between two outer steps (tau or H in the papers), or a schedule.
        outer: creates the outer optimizer. With None the average becomes the global parameters, which is Local SGD.
        average: a compressed all-reduce, as an object or as a function of each bucket; None averages exactly.
        base: the runtime of the steps between two syncs, such as gossip, which then also does the averaging.
        inner_buffers: what happens to the inner optimizer's state at a sync.
        overlap: the number of steps of the next period during which the all-reduce is in flight.
        fragments: the number of parts into which the parameters are split. One part is averaged every
            ``sync_every / fragments`` steps. With a schedule this is the number for the longest period; shorter periods
            have fewer fragments, so that the interval between two all-reduces stays the same.
        momentum: a schedule for the outer momentum.
        warmup_steps: the number of initial steps during which the outer optimizer is skipped.
        skip_average: whether each worker applies the outer step to its local parameters, without averaging.
        shardable: whether the outer optimizer treats each tensor by itself, so that the processes of a node may each
            sync their own. That also needs an exact or a uniformly quantized average.

    Attributes:
        shards: which process of a node syncs which parameter. The others hold empty global parameters for it.
        pending_syncs: the syncs whose outer steps have not been applied, oldest first.
        bucket_numel: the bucket size. It is saved because compressed messages depend on it.
    """

    replicated_keys: tuple[str, ...] = ("anchor", "outer", "mean")
    offloadable_keys = (*replicated_keys, *ERRORS)
    counters = (*Runtime.counters, "fragment_index", "fragments", "bucket_numel")

    _residual_keys: tuple[str, ...] = ERRORS  # the state that belongs to earlier pseudo-gradients
    _skips_outer_optimizer = False  # whether the average of the current sync simply becomes the global parameters

    row_fragments = False
    """Whether fragments are equal ranges of rows, several of which may be in flight, instead of whole tensors."""

    def __init__(
        self,
        optimizer: Optimizer,
        workers: Workers,
        sync_every: int | Schedule,
        outer: OuterOptimizer | None = None,
        *,
        average: FragmentMean[Any] | Average | None = None,
        base: Runtime | None = None,
        inner_buffers: InnerBuffers = "maintain",
        overlap: int = 0,
        fragments: int = 1,
        momentum: Ramp | None = None,
        warmup_steps: int = 0,
        skip_average: bool = False,
        shardable: bool = False,
    ) -> None:
        every = sync_every.every if isinstance(sync_every, PostLocal) else sync_every
        self.outer_schedule, self.has_fragments = as_schedule(every), fragments > 1
        super().__init__(optimizer, workers, self.outer_schedule.longest // fragments if self.has_fragments else every)
        self.average, self.base, self.inner_buffers = average, base, inner_buffers
        self.overlap, self.fragments, self.momentum = overlap, fragments, momentum
        self.blocking_sync = not overlap
        self.warmup_steps, self.skip_average = warmup_steps, skip_average
        groups = self.trained_groups()
        self.outer = outer([{"params": group} for group in groups] or [{"params": []}]) if outer else None
        self.bucket_numel = bucket_numel(groups)
        self.pending_syncs: tuple[PendingSync, ...] = ()
        self._layout: tuple[list[int], list[Slices]] = [], []  # id() of the trained parameters, and their fragments
        self._transfer: Transfer | None = None  # of the last sync, if that ran in the background
        self.shards = NodeShards(workers, shardable and self._all_reduce.separable and not (base or skip_average))
        if isinstance(average, CompressedMean):
            self._kernels = kernels_for_messages(optimizer, average.compressor)
        if skip_average:
            self.replicated_keys, self.needs_fixed_workers = (), True

    @property
    def parameters_identical(self) -> bool:  # type: ignore[override]
        """Whether all workers hold the average, which they do between a blocking sync and the next batch."""
        return self.outer_step_due and self.blocking_sync and self.fragments == 1 and not self.skip_average

    @property
    def outer_step_due(self) -> bool:  # type: ignore[override]
        """Whether a sync has taken place whose outer step has not been applied yet."""
        return bool(self.pending_syncs)

    @property
    def result_due(self) -> bool:
        """Whether the oldest sync's overlap is over, or the next sync has to send the same rows again."""
        if not (queue := self.pending_syncs):
            return False
        full = len(queue) >= (self.fragments if self.row_fragments else 1) and self.steps_since_sync >= self.period
        return full or self.steps >= queue[0].apply_at

    @property
    def in_flight(self) -> list[InFlight]:
        """The all-reduces of all pending syncs."""
        return [each for sync in self.pending_syncs for each in sync.in_flight]

    @property
    def senders(self) -> Workers:
        """See :class:`Runtime`."""
        return self.workers if self.shards.owners is None else self.workers.between_nodes  # type: ignore[attr-defined]

    @property
    def _all_reduce(self) -> FragmentMean[Any]:
        return as_fragment_mean(self.average)

    def start(self) -> None:
        """Initialize the global parameters x[t,0] from the current parameters."""
        self.shards.assign(self.trained_parameters())
        for p in self.trained_parameters():
            self._restart_parameter(p, forget=False)
        super().start()

    # One sync: lines 6 and 2, then lines 7 and 8 ----------------------------------------------------------------------

    def _sync(self, count: int, uncompressed: bool = False) -> None:
        """Collective: average the next of ``count`` fragments, and queue its outer step."""
        slices, restarted = self._next_rows(count)
        sync = self._average(slices, restarted, uncompressed)  # line 6
        for p in restarted:
            self._restart_parameter(p, forget=True)
        self._reset_inner_state([*slices, *restarted])  # line 2, for the next period
        self.pending_syncs += (replace(sync, plain=self._skips_outer_optimizer),)
        self.steps_since_sync = 0
        self.syncs += 1

    def _apply_oldest(self) -> None:
        """Apply the oldest sync's outer step to all parameters that have not been overwritten since."""
        sync, self.pending_syncs = self.pending_syncs[0], self.pending_syncs[1:]
        if sync._is_void and sync._is_void():
            _discard(sync.in_flight)
            return
        with labelled("outer_step"), preserving(self.overwritten.intersection(sync.slices)):
            self._apply(sync)
            self.shards.broadcast(sync.slices)
        if self.base and (self.skip_average or self.base.parameters_identical):
            self.base.after_local_outer_step()
        elif self.base:
            self.base.restart()

    def _apply(self, sync: PendingSync) -> None:
        """Apply a sync's outer step to this process's rows, on top of the progress made during its overlap."""
        sync = sync.located()
        for bucket, sent, mean in sync.in_flight:  # the end of an overlapped line 6
            mean()  # its transfer may read the values that were sent
            bucket.add_to(sent, -1)  # now the negative of the progress
            self._write_average(sync.slices, bucket, mean)
        owned = self.shards.owned(sync.slices)
        if self.outer and not sync.plain and self._takes_outer_step(sync):
            anchors.step(self, self.outer, owned, self._outer_momentum(sync.step))  # lines 7 and 8
        elif self._has_anchors:
            anchors.adopt_parameters(self, owned)
        for bucket, minus_progress, _ in sync.in_flight:
            self._restore_progress(bucket, minus_progress, self.steps - sync.step)

    # The average ------------------------------------------------------------------------------------------------------

    def sync(self) -> None:
        """Collective: average the current fragment, or run the base's sync if only that is due."""
        if self.base and self._is_turn_of_base:
            self.base.sync()
        else:
            self._sync(fragment_schedule.count_at(self.outer_schedule, self) if self.has_fragments else 1)

    def _send_early(self) -> None:
        """Let the base send early, unless a slow update is due or is likely to replace its next round.

        All workers must decide alike, so this counts the base's rounds: a worker at a barrier takes no steps.
        """
        if self.base is None or self.outer_step_due:
            return
        if self.skip_average or (self.base.syncs + 1) % self.outer_schedule.shortest:
            self.base._send_early()

    def sync_all(self) -> None:
        """Collective: average all fragments without compression, and start the next period."""
        self._sync(1, uncompressed=True)

    def _average(self, slices: Slices, restarted: Slices, uncompressed: bool) -> PendingSync:
        """Collective: launch the all-reduce of some rows, and average the restarted parameters exactly."""
        sync = PendingSync(slices, (), self.steps, self.steps, tuple(restarted))
        if self.base and not uncompressed:
            if not self.skip_average:
                self.base.average_as_base()
            elif self.base.due():
                self.base.sync()
            return sync
        if self.skip_average:
            return sync
        average(self.workers, [[*restarted]])
        in_flight = self._launch(EXACT if uncompressed else self._all_reduce, slices)
        is_empty = not any(p.numel() for p in slices) and not is_sharded(self.synced)  # other shards may have rows
        if self.blocking_sync or is_empty:
            return sync
        return replace(sync, in_flight=in_flight, apply_at=self.steps + self.overlap, overlapped=True)

    def _launch(self, all_reduce: FragmentMean[Any], slices: Slices) -> tuple[InFlight, ...]:
        """Collective: return the all-reduces of some rows that stay in flight. A blocking sync writes the average."""
        launches = all_reduce.launch(self, self.shards.owned(slices))
        with self.shards.counting(slices, partial(all_reduce.fragment_bytes, self)):
            if not self.blocking_sync:
                with self.workers.in_background(self.overlap > 0) as self._transfer:
                    return tuple(launches)
            pipeline(partial(self._write_average, slices, each.bucket, each.result) for each in launches)
        self.shards.broadcast(slices)
        return ()

    def _write_average(self, slices: Slices, bucket: Bucket, mean: Callable[[], Tensor]) -> None:
        anchors.write_average(self, bucket, mean(), keep_digits=bool(self.outer), slices=slices)

    def _reset_inner_state(self, parameters: Collection[Tensor]) -> None:
        treat_inner_state(self, self.inner_buffers, parameters)

    def _is_overwritten(self, p: Tensor) -> bool:
        return self.externally_modified and p in self.overwritten

    def average_as_base(self) -> None:
        """Collective: sync, after which all workers hold the average."""
        self.sync()

    def averaged_parameters(self) -> list[Tensor]:
        """Return the parameters that a sync has averaged after the last step."""
        if self.pending_syncs and not self.steps_since_sync and not self.skip_average:
            return [*self.pending_syncs[-1].slices, *self.pending_syncs[-1].restarted]
        return self.base.averaged_parameters() if self.base else []

    @property
    def _has_anchors(self) -> bool:
        return bool(self.outer or self.average)

    def _buckets(self, slices: Slices) -> Iterable[Bucket]:
        return buckets(as_one_group(self.trained_groups()), self.bucket_numel, slices)

    def _restart_parameter(self, p: Tensor, forget: bool) -> None:
        """Make a parameter's values its global parameters. With ``forget``, drop its momentum and its residuals."""
        if forget:
            for name in ("anchor", "outer", *self._residual_keys):
                self.state[p].pop(name, None)
        if self._has_anchors:
            self.slow_state(p, "anchor", torch.clone if self.shards.owns(p) else lambda x: x.new_empty(0))

    # The outer step ---------------------------------------------------------------------------------------------------

    def apply_outer_step(self) -> None:
        """Apply the outer steps that are due (lines 7 and 8), the base's first."""
        super().apply_outer_step()
        while self.result_due:
            self._apply_oldest()

    def apply_now(self) -> None:
        """Wait for the all-reduces in flight, and apply their outer steps early."""
        while self.pending_syncs:
            self._apply_oldest()

    def _discard_newest_if(self, is_void: Callable[[], bool]) -> None:
        """Discard the result of the sync that was just launched if ``is_void()`` is true once that result is due."""
        if self.pending_syncs and self.pending_syncs[-1].overlapped:
            *older, newest = self.pending_syncs
            self.pending_syncs = (*older, replace(newest, _is_void=is_void))

    def _takes_outer_step(self, sync: PendingSync) -> bool:
        """Return whether the outer optimizer steps; otherwise the average becomes the global parameters."""
        return sync.step > self.warmup_steps

    def _restore_progress(self, bucket: Bucket, minus_progress: Tensor, steps: int) -> None:
        """Add the progress of the steps during the overlap to the new global parameters."""
        bucket.add(minus_progress, -1)

    def _outer_momentum(self, step: int) -> float | None:
        """Return the momentum of the sync at a step if it is scheduled; not 0, at which torch's SGD keeps no buffer."""
        return max(self.momentum.at(step), 1e-30) if self.momentum else None

    # Fragments --------------------------------------------------------------------------------------------------------

    def layout(self, parameters: Sequence[Tensor], count: int) -> list[Slices]:
        """Return the fragments of these parameters."""
        if (ids := [*map(id, parameters)]) != self._layout[0] or count != len(self._layout[1]):
            divide = self._divide_rows if self.row_fragments else fragment_schedule.whole_tensors
            self._layout = ids, divide(parameters, count)
        return self._layout[1]

    def _divide_rows(self, parameters: Sequence[Tensor], count: int) -> list[Slices]:
        return fragment_schedule.of_rows(self.shards.split(parameters), count)

    def _next_rows(self, count: int) -> tuple[Slices, Slices]:
        """Return the rows whose turn it is, once none of them is in flight, and the parameters that restart.

        Overwritten and newly trained weights are unrelated to their global parameters, and start from their average.
        """
        trained = self.trained_parameters()
        self.shards.assign(trained)
        index = fragment_schedule.turn(self.fragment_index, self.fragments, count, self.row_fragments)
        # New fragments may overlap those in flight on some shards only, and a worker's processes must act alike.
        may_overlap = self.row_fragments and count != self.fragments and is_sharded(trained)
        self.fragments, self.fragment_index = count, (index + 1) % count
        fragment = self.layout(trained, count)[index]
        if may_overlap or any(sync.overlaps(fragment) for sync in self.pending_syncs):
            self.apply_now()
        restarted = {
            p: WHOLE
            for p in trained
            if self._is_overwritten(p) or (self._has_anchors and "anchor" not in self.state[p])
        }
        if restarted:
            self.apply_now()
        return {p: rows for p, rows in fragment.items() if p not in restarted}, restarted

    # Validation, checkpoints and the end ------------------------------------------------------------------------------

    def mean(self) -> None:
        """Collective: overwrite the parameters with their exact average."""
        if not self.parameters_identical:
            super().mean()

    def load_eval_average(self) -> None:
        """See :class:`Runtime`."""
        if self.base and not self.parameters_identical:
            self.base.load_eval_average()
        else:
            load_average(self, EVAL_AVERAGE)

    def finish(self) -> None:
        """End training: discard the results of the all-reduces in flight, and gather a sharded state."""
        if not self.parameters_identical:
            self._discard_pending_syncs()
        self.gather_shards()
        self._release()
        super().finish()

    def _release(self) -> None:
        super()._release()
        self._all_reduce.release()
        if self.outer:  # it refers to the slow state of its last step, and gets it anew for each one
            self.outer.state.clear()
            for group in self.outer.param_groups:
                group["params"] = []

    def gather_shards(self) -> None:
        """See :class:`Runtime`."""
        for p, entries in self.other_shards(wanted=self.workers.rank == self.shards.node.rank == 0).items():
            self.state[p] |= entries

    def other_shards(self, wanted: bool) -> dict[Tensor, dict[str, Any]]:
        """See :class:`Runtime`."""
        states = {
            p: {key: value for key, value in self.state.get(p, {}).items() if key in self.replicated_keys}
            for p in self.held_parameters()
        }
        return self.shards.gather(states, wanted)

    def _discard_pending_syncs(self) -> None:
        _discard(self.in_flight)
        self.pending_syncs = ()

    def restart(self) -> None:
        """Make the current parameters the global parameters. Error-feedback residuals are kept."""
        self._discard_pending_syncs()
        for p, entries in self.state.items():
            if "anchor" in entries and self.shards.owns(p):
                entries["anchor"].copy_(local_tensor(p))
        self.steps_since_sync = 0
        if self.base:
            self.base.restart()

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state for a checkpoint, including the results of in-flight averages."""
        # The results of all-reduces come first, because their transfers update the residuals.
        syncs = [sync.state_dict(names) for sync in self.pending_syncs if not (replicated and sync.overlapped)]
        saved = super().state_dict(names, replicated)
        return saved | {"pending_syncs": syncs, "shards": self.shards.state_dict(names)}

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`."""
        self._discard_pending_syncs()
        self._drop_residuals()
        self._release()
        super().load_state_dict(names, saved)
        self.shards.load_state_dict(names, saved.get("shards", {}))
        self.shards.assign(p for p in names if self.state.get(p))
        self._layout = [], []
        for p, entries in self.state.items():
            if not self.shards.owns(p):
                self.state[p] = {"anchor": entries["anchor"].new_empty(0)} if "anchor" in entries else {}
        anchors.match_precision(self)
        if self.outer:
            anchors.place_step_counts(self, self.outer)
        parameters = {name: p for p, name in names.items()}
        self.pending_syncs = tuple(
            PendingSync.from_state_dict(sync, parameters, self._offload)
            for sync in saved.get("pending_syncs", ())
            if not sync.get("overlapped") or sync["slices"].keys() <= parameters.keys()  # its vectors need all of them
        )

    def _drop_residuals(self) -> None:
        for entries in self.state.values():
            for name in self._residual_keys:
                entries.pop(name, None)
