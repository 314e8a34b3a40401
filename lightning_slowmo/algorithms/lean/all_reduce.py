"""Lean's all-reduce: a reduce-scatter of whole blocks to their owners, the row rules, and an all-gather.

The training thread copies the fragment, and collects its slow state. The two phases may then run on another thread.
That thread also decodes their result, unless the kernels can decode it straight into the global parameters.

Three background threads with gloo groups of their own take the syncs in turn, with the same bits as without them. On a
GPU they launch their kernels on a side stream, which has its own memory pool, and send through pinned host memory.
Blocks and embedding tables share one reduce-scatter and one all-gather. A fragment that is larger than a bucket takes
several, so that one is on the link while the next is encoded.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import cache

import torch
from torch import Tensor

from lightning_slowmo.algorithms.lean.blocks import block_owners
from lightning_slowmo.algorithms.lean.embeddings import undo_elementwise_scaling
from lightning_slowmo.algorithms.lean.plan import BucketPlan, ExchangePlan, Owners, plan_exchanges
from lightning_slowmo.algorithms.lean.progress import ProgressState
from lightning_slowmo.algorithms.lean.schedule import START
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.byte_counts import one_phase_bytes
from lightning_slowmo.communication.layout import Slices
from lightning_slowmo.communication.sharding import by_sharding
from lightning_slowmo.compression import Compressor, Identity, Uniform
from lightning_slowmo.compression.owner_messages import ROW_HEADER
from lightning_slowmo.kernels.plain import Kernels, RowRule
from lightning_slowmo.profiling import labelled
from lightning_slowmo.runtime.all_reduce.base import FragmentMean, hide_overwrites
from lightning_slowmo.runtime.all_reduce.compressed import bucket_generator
from lightning_slowmo.runtime.all_reduce.residuals import global_parameters, second_residual
from lightning_slowmo.runtime.offload import at_rest, scratch, write_back
from lightning_slowmo.runtime.pending_sync import InFlight
from lightning_slowmo.runtime.vector_pool import Kind, VectorPool, Workspace
lazy from lightning_slowmo.algorithms.lean.loop import LeanLoop


class BlockMean(FragmentMean["LeanLoop"]):
    """Lean's all-reduce: embedding tables are divided among the owners by rows, and all other tensors by blocks."""

    yields_mean = False

    def __init__(self, compressor: Compressor, match_row_norms: bool, kernels: Kernels) -> None:
        self.compressor, self.match_row_norms, self.kernels = compressor, match_row_norms, kernels
        self._owners: Owners = {}
        self._owners_key: object = None  # what the owners and all plans depend on
        self._plans: dict[Hashable, list[ExchangePlan]] = {}
        self._pool = VectorPool()
        self._taken: dict[Hashable, Mapping[Kind, int]] = {}  # by the last sync of each fragment

    @property
    def separable(self) -> bool:
        """See :class:`FragmentMean`."""
        return isinstance(self.compressor, Uniform | Identity)

    def launch(self, loop: LeanLoop, slices: Slices) -> Iterator[InFlight]:
        """See :class:`FragmentMean`."""
        plans, key = self._plan(loop, slices), _key_of(slices)
        workspace = Workspace(self._pool, {} if loop._offload else self._taken.get(key, {}))
        self._taken[key] = workspace.taken
        for plan in plans:
            yield from _Exchange(self, loop, plan, workspace).launch(loop)

    def fragment_bytes(self, loop: LeanLoop, slices: Slices) -> int:
        """See :class:`FragmentMean`."""
        frames = (frame for plan in self._plan(loop, slices) for frame in (plan.scatter, plan.gather))
        return sum(one_phase_bytes(sum(frame.sizes), loop.workers.size) for frame in frames)

    def recycle(self, in_flight: tuple[InFlight, ...]) -> None:
        """Keep the buffers of an applied sync for the next one, unless a checkpoint has them.

        A sync that fails is never applied, so a collective that has been abandoned keeps its buffers to itself.
        """
        workspaces = {each.result.workspace if isinstance(each.result, OuterStep) else None for each in in_flight}
        if None not in workspaces:
            for workspace in filter(None, workspaces):
                workspace.recycle()

    def release(self) -> None:
        """See :class:`FragmentMean`."""
        self._plans, self._taken, self._pool = {}, {}, VectorPool()  # syncs in flight recycle into the old pool

    def _plan(self, loop: LeanLoop, slices: Slices) -> list[ExchangePlan]:
        """Return the exchanges of some rows, after assigning the blocks to owners if anything has changed."""
        workers, groups = loop.workers, loop.trained_groups()
        owners_key = workers.rank, workers.size, loop.bucket_numel, [[*map(id, g)] for g in groups]
        if owners_key != self._owners_key:
            self._owners, self._owners_key, self._plans = {}, owners_key, {}
            for alike in by_sharding(p for group in groups for p in group if p not in loop.tables):
                self._owners |= block_owners(alike, workers.size)
        key = _key_of(slices)
        if key not in self._plans:
            buckets = [BucketPlan(loop, bucket, self._owners, self.compressor) for bucket in loop._buckets(slices)]
            self._plans[key] = plan_exchanges(buckets, loop.bucket_limit())
        return self._plans[key]


def _key_of(slices: Slices) -> Hashable:
    return tuple((id(p), rows.start, rows.stop, p.dtype, p.device) for p, rows in slices.items())


class _Exchange:
    """One reduce-scatter and its all-gather, in one buffer that first has the messages that are sent, then the result.

    On a GPU, the buffers belong to the training stream, and the side stream's own tensors do not outlive the phases.
    """

    def __init__(self, all_reduce: BlockMean, loop: LeanLoop, plan: ExchangePlan, workspace: Workspace) -> None:
        self._plan, self._workers, self._workspace = plan, loop.senders, workspace
        self._device = plan.buckets[0].bucket.tensors[0].device
        self._buffer = workspace.take(sum(plan.scatter.sizes), torch.uint8, self._device)
        fields = self._buffer.split_with_sizes(plan.scatter.lengths)
        self._parts, rms = [], iter(fields[len(plan.buckets) :])
        for each, messages in zip(plan.buckets, fields, strict=False):
            self._parts.append(_Part(all_reduce, loop, each, workspace, messages, next(rms) if each.is_table else None))
        self._wait: Callable[[], Tensor]

    def launch(self, loop: LeanLoop) -> list[InFlight]:
        """Collective: launch both phases, and return the all-reduce of each bucket."""
        wait = cache(loop.workers.launch_two_phases(self._reduce_scatter, self._device))
        return [InFlight(part.parameters, part.sent, OuterStep(part, wait, self._workspace)) for part in self._parts]

    def _reduce_scatter(self) -> Callable[[], Callable[[], None]]:
        """Send the quantized pseudo-gradients to the owners, and return the next phase."""
        with labelled("encode"):
            for part in self._parts:
                part.encode()
        frame = self._plan.scatter
        self._wait = self._workers.send_to_owners(frame.by_owner.apply(self._buffer), frame.sizes)
        return self._all_gather

    def _all_gather(self) -> Callable[[], None]:
        """Send the outer steps of this worker's blocks, and return the function that waits for those of all blocks."""
        frame, rank = self._plan.gather, self._workers.rank
        fields = self._wait().split_with_sizes(self._plan.scatter.of_owner(rank), 1)
        message, rms = self._buffer.new_empty(frame.sizes[rank]), iter(fields[len(self._parts) :])
        with labelled("reduce"):
            for part, received, out in zip(self._parts, fields, message.split(frame.of_owner(rank)), strict=False):
                part.reduce(received, next(rms) if part.plan.is_table else None, out)
        self._wait = self._workers.gather_from_owners(message, frame.sizes)
        return self._receive

    def _receive(self) -> None:
        gathered = self._plan.gather.by_owner.undo(self._wait())
        self._buffer[: len(gathered)].copy_(gathered)
        del self._wait  # it holds the tensors of the collective
        with labelled("decode"):
            for part in self._parts:
                part.decode()


class _Part:
    """One bucket of an exchange. The constructor collects what the phases need, and runs on the training thread.

    Offloaded tensors are on the device only while a phase computes with them.

    Args:
        all_reduce: the settings.
        loop: the outer loop.
        plan: the bucket's layout.
        workspace: the buffers of this sync.
        messages: the bytes that are to take the messages for all owners, and then theirs.
        rms: for an embedding table, the bytes that are to take the root of each row's second moment.

    Attributes:
        sent: the parameters at the sync.
        anchor: the global parameters from which the pseudo-gradient starts.
        step: the vector into which the result is decoded; None if it stays in ``messages`` until the outer step.
    """

    def __init__(
        self,
        all_reduce: BlockMean,
        loop: LeanLoop,
        plan: BucketPlan,
        workspace: Workspace,
        messages: Tensor,
        rms: Tensor | None,
    ) -> None:
        self.plan, self.kernels, self.messages = plan, all_reduce.kernels, messages
        self._share, self._rule = loop.workers.share, RowRule(all_reduce.match_row_norms, loop.workers.shares)
        self.parameters = bucket = plan.views(loop).parameters
        if loop._offload:
            self.sent = at_rest(loop, bucket.read())
        else:
            self.sent = bucket.read_into(workspace.take(sum(bucket.sizes), plan.wire.dtype, messages.device))
        self.step: Tensor | None = None
        is_whole_model = loop.steps < START and loop.fragments == 1  # a vector for all of it would set the peak memory
        if not (is_whole_model or self.kernels.decodes_in_place(plan.wire, messages)):
            self.step = workspace.take(len(self.sent), self.sent.dtype, self.sent.device)
        self._values = self.sent
        if loop.overwritten:
            self._values = self.sent.clone()
            hide_overwrites(loop, bucket, self._values)
        _, self.anchor, self._residual = plan.views(loop)
        if bucket.tensors[0].dtype != plan.wire.dtype:  # workers have started from them in half precision
            self.anchor = global_parameters(loop, bucket)
        elif any(hasattr(p, "manifold") for p in bucket.parameters):  # another fragment's outer step projects them
            self.anchor = Bucket(bucket.parameters, tensors=[x.clone() for x in self.anchor.tensors])
        if rms is not None:  # the second moments change during the overlap
            delta = self.anchor.add_to(self._values.to(rms.device, copy=True), -1)
            roots = undo_elementwise_scaling(loop.optimizer, bucket, delta.view(bucket.tensors[0].shape))
            rms.copy_(roots.to(ROW_HEADER).view(torch.uint8))
            self._values = at_rest(loop, delta)
        self._own_residual = second_residual(loop, plan.ranges, self._residual)
        self._progress = ProgressState(loop.progress_rule(), loop.state, plan.ranges, plan.thin, self._own_residual)
        noiseless = isinstance(all_reduce.compressor, Uniform)
        self._generator = None if noiseless else bucket_generator(0, loop, bucket)

    def encode(self) -> None:
        """Write the messages with this worker's pseudo-gradient."""
        wire, anchor, out = self.plan.wire, None if self.plan.is_table else self.anchor, self.messages
        room = None if self.step is None else scratch(self.step, out.device)
        self.kernels.encode(wire, self._values, anchor, self._share, self._residual, out, room, self._generator)

    def reduce(self, received: Tensor, rms: Tensor | None, out: Tensor) -> None:
        """Write the message with the outer steps of this worker's blocks, given each worker's bytes for them."""
        if (owned := self.plan.owned) is None:
            return
        with self._progress.previous_mean(out.device) as previous:
            if rms is None:
                steps, statistics = self.kernels.reduce(owned, received, self._rule, previous)
            else:
                roots = rms.clone(memory_format=torch.contiguous_format).view(ROW_HEADER).to(owned.wire.dtype)
                steps, statistics = self.kernels.reduce_table(owned, received, roots, self._rule.shares, previous)
        gains, residual = self._progress.gains(statistics), self._own_residual.to(out.device)
        self.kernels.encode_steps(owned, steps, gains, residual, out, self._generator)
        write_back(self._own_residual, residual)

    def decode(self) -> None:
        """Decode all owners' messages into ``step``, if there is one."""
        if self.step is not None:
            write_back(self.step, self.plan.wire.decode(self.messages, scratch(self.step, self.messages.device)))

    def add_step(self, target: Bucket) -> None:
        """Add the outer step to a bucket."""
        if self.step is None:
            self.kernels.add_decoded(self.plan.wire, self.messages, target)
        else:
            torch._foreach_add_(target.tensors, target.pieces(self.step))

    def new_global_parameters(self) -> Tensor:
        """Return the anchor plus the outer step as a vector. This uses up ``step``."""
        if self.step is not None:
            return self.anchor.add_to(self.step)
        values = self.anchor.read()
        self.add_step(Bucket([values]))
        return values


class OuterStep:
    """The result of a bucket's all-reduce. Calling it waits, and returns the new global parameters as a vector.

    Attributes:
        plan: the bucket's layout.
        workspace: the buffers of the sync; None once the result has been returned, which may be one of them.
    """

    def __init__(self, part: _Part, wait: Callable[[], object], workspace: Workspace) -> None:
        self.plan, self._part, self._wait = part.plan, part, wait
        self.workspace: Workspace | None = workspace
        self._values: Tensor | None = None

    def __call__(self) -> Tensor:
        """Return the new global parameters, in host memory if the slow state is offloaded."""
        if self._values is None:
            self._wait()
            self._values, self.workspace = self._part.new_global_parameters(), None
            del self._part, self._wait
        return self._values

    def apply_to(self, anchor: Bucket) -> None:
        """Wait, and update the global parameters: in place, if they are those from which the sync has started."""
        if self._values is None and anchor is self._part.anchor:
            self._wait()
            self._part.add_step(anchor)
        else:
            anchor.write(self())
