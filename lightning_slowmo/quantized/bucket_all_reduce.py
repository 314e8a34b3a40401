"""Launches the quantized all-reduce of each bucket of gradients, beside the backward pass of DDP or of FSDP2."""

from collections.abc import Collection, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_info
from torch import Tensor
from torch.futures import Future

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import _digest
from lightning_slowmo.communication.process_groups import SyncError, this_machine
from lightning_slowmo.costs.bucket_sizes import PIECE
from lightning_slowmo.quantized.advice import warn_of_four_bits
from lightning_slowmo.quantized.all_reduce import Job, QuantizedAllReduce, ResidualStore, mean_bits
from lightning_slowmo.quantized.hook_transport import ThreadedTransport, Transport
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Span
from lightning_slowmo.quantized.pass_timer import PassTimer
from lightning_slowmo.quantized.precision import describe, is_elementwise
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.quantized.spans import cut
from lightning_slowmo.quantized.tables import TableAllReduce
from lightning_slowmo.runtime.time_split import TimeSplit


class _Plan(NamedTuple):
    """The pieces of a bucket, which hold while it has these parameters and these tables are apart."""

    members: list[int]
    apart: frozenset[int]
    pieces: list[list[Span]]
    elements: int


class _HeldBucket(NamedTuple):
    """A bucket that waits for its tables, with the futures of its other gradients and of the whole."""

    gradients: Tensor
    others: Future[Tensor]
    whole: Future[Tensor]


class BucketAllReduce:
    """Collective: connect the processes that average the gradients of some parameters.

    Args:
        config: the bits and the kind of rounding.
        parameters: the trained parameters, in the same order and with the same local shapes on all ranks.
        group: the process group over which the gradients are averaged.
        node: a name or number that the processes behind one link share; None for the machine.

    Attributes:
        device: the device of the gradients.
        workers: the ranks of each worker in ``group``.
        residuals: the residuals of error feedback.
        timer: the result of :meth:`measure`.
    """

    timer: PassTimer | None = None

    def __init__(self, config: QuantizedSettings, parameters: Sequence[Tensor], group: Any, node: Hashable) -> None:
        self._config, self._parameters, self.device = config, parameters, _device_of(parameters)
        self._all_reduce, self.residuals = QuantizedAllReduce(config, parameters), ResidualStore()
        self.workers = _find_workers(group, self.device, config, node)
        self._ranks = dist.get_process_group_ranks(group)
        kind = ThreadedTransport if self.device.type == "cpu" else Transport
        self._transport = kind(group, self.workers, self.device)
        self._dtypes = {dtype.to_real() for p in parameters for dtype in (p.dtype, p.grad_dtype) if dtype}
        own = next(ranks for ranks in self.workers if group.rank() in ranks)
        self._place = Placement(tuple(map(len, self.workers)), len(own)) if group.size() > 1 else None
        self._piece = piece_numel(parameters)
        self._plans: dict[int, _Plan] = {}
        self._tables = TableAllReduce(self._all_reduce, parameters, (), [*map(len, self.workers)], self._piece)
        self._held: list[_HeldBucket] = []

    def measure(self, split: TimeSplit) -> None:
        """Collective: time the passes, if there are several workers."""
        if len(self.workers) > 1:
            self.timer = PassTimer(self._transport, self._ranks, max(map(len, self.workers)), split)

    def choose(self, kinds: Mapping[str, bool], tables: Collection[Tensor], masked: Collection[Tensor]) -> None:
        """Take the precision for some kinds of optimizers, and check its kernels. This precedes the first pass."""
        self._all_reduce = QuantizedAllReduce(self._config, self._parameters, tables, is_elementwise(kinds), masked)
        self._tables = TableAllReduce(
            self._all_reduce, self._parameters, tables, [*map(len, self.workers)], self._piece
        )
        if self._place:
            self._all_reduce._prepare(self._place, self.device, self._dtypes)
        self._plans.clear()
        self.residuals.restart()

    @property
    def bytes_sent(self) -> int:
        """The bytes that this worker has sent to other workers, with all its processes."""
        return self._transport.sent

    @property
    def touched(self) -> dict[Tensor, float]:
        """For each embedding table, the share of its groups that recent passes have touched; 1 if that is unknown."""
        return {p: self._tables.touched[id(p)] for p in self._parameters if id(p) in self._tables.touched}

    @property
    def kernels(self) -> set[str]:
        """The names of the kernels that this process takes for its gradients."""
        return {self._all_reduce._fused.get(dtype, Piece).name for dtype in self._dtypes}

    def begin_pass(self, number: int, passes_before_rebuild: int = 1) -> None:
        """Draw the rounding noise of a backward pass. The caller must have waited for the previous pass's buckets.

        Args:
            number: the number of the pass, which seeds the noise.
            passes_before_rebuild: the passes of a run that precede its final buckets.
        """
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            raise RuntimeError(
                "A CUDA graph cannot capture the quantized all-reduce, since every replay would round alike. Capture "
                "only the model, as torch.compile(mode='reduce-overhead') does."
            )
        self._transport._abandon()
        self._held.clear()
        self._tables.begin_pass()
        if self.timer:
            self.timer.begin_pass()
        self.residuals.begin_pass(passes_before_rebuild)
        self._words = self._all_reduce.draw(number, self._transport.worker, self.device)

    def launch(self, index: int, parameters: Sequence[Tensor], gradients: Tensor, flush: bool = True) -> Future[Tensor]:
        """Collective: start to overwrite a bucket with its mean. All ranks must launch their buckets in one order.

        The future of a bucket with an embedding table may complete only in :meth:`send_tables`.

        Args:
            index: the number of the bucket, under which its pieces are kept while its parameters stay the same.
            parameters: the parameters of the bucket.
            gradients: their gradients as one contiguous vector, which is also the future's result.
            flush: False if the future need not complete before the next launch or :meth:`flush`. On nodes of several
                GPUs, the next bucket then starts within the node while this one is on the link.
        """
        plan = self._plan(index, parameters)
        vector = gradients.detach()
        vector = torch.view_as_real(vector).view(-1) if vector.is_complex() else vector
        residuals = self.residuals.of(index, parameters)
        stages = self._all_reduce._stages
        jobs = [partial(stages, vector, spans, self._words, residuals=residuals) for spans in plan.pieces]
        if self.timer:
            self.timer.before_launch(plan.elements, may_be_last=flush)
        future = self._transport.launch(jobs, gradients)
        if flush:
            self.flush()
        if plan.apart.isdisjoint(plan.members):
            return future
        self._tables.set_aside(parameters, vector)
        self._held.append(_HeldBucket(gradients, future, self._transport.new_future()))
        return self._held[-1].whole

    def _plan(self, index: int, parameters: Sequence[Tensor]) -> _Plan:
        members, apart = [*map(id, parameters)], self._tables.apart
        plan = self._plans.get(index)
        if plan is None or plan.members != members or plan.apart != apart:
            spans = self._all_reduce.spans(parameters, apart)
            pieces = [piece for part in self._all_reduce.by_bits(spans) for piece in cut(part, self._piece)]
            plan = self._plans[index] = _Plan(members, apart, pieces, sum(span.length for span in spans))
        return plan

    def send_tables(self) -> None:
        """Collective: all-reduce the touched rows of the launched buckets' tables, after the backward pass."""
        if not self._held:
            return
        held, self._held = self._held, []
        elements = self._tables.average(self._words, self.residuals, self._run)
        if self.timer:
            self.timer.add_to_last(elements)
        for bucket in held:
            bucket.others.wait()
            bucket.whole.set_result(bucket.gradients)

    def _run(self, jobs: Sequence[Job]) -> None:
        """Collective: launch jobs and wait for them. On a GPU, only the current stream waits."""
        future = self._transport.launch(jobs, self._words)
        self.flush()
        future.wait()

    def flush(self) -> None:
        """Collective: let the futures of all launched buckets complete."""
        self._transport._flush()

    def close(self) -> None:
        """Release the threads and the memory, as dropping this object does. Only the attributes stay usable."""
        self._transport.close()
        self._plans.clear()
        self.residuals.restart()
        self._held.clear()
        self._tables.close()
        if self.timer:
            self.timer.close()
        self._parameters, self.timer = [], None
        vars(self).pop("_words", None)


def log_first_line(
    config: QuantizedSettings, kinds: Mapping[str, bool], sizes: Sequence[int], all_reduces: Collection[BucketAllReduce]
) -> None:
    """Say on the job's first process how the all-reduce rounds and why, given the processes of each worker."""
    if dist.get_rank() != 0:
        return
    if len(sizes) == 1:
        rank_zero_info("Quantized all-reduce on 1 worker: no gradient is sent or rounded")
        return
    each = " or ".join(map(str, sorted(set(sizes))))
    parameters = {all_reduce._all_reduce: all_reduce._parameters for all_reduce in all_reduces}
    what, why = describe(config, kinds, any(each.table_groups for each in parameters), mean_bits(parameters))
    kernels = sorted({name for all_reduce in all_reduces for name in all_reduce.kernels})
    rank_zero_info(
        f"Quantized all-reduce in {what} on {len(sizes)} workers of {each} "
        f"{'process' if each == '1' else 'processes'}, {why}{''.join(f'; {name} kernels' for name in kernels)}"
    )
    warn_of_four_bits(config.bits, kinds)


def piece_numel(parameters: Sequence[Tensor]) -> int:
    """Return the most elements that are all-reduced with one message to each owner."""
    numel = sum(local_tensor(p).numel() // (1 + p.is_complex()) for p in parameters)
    return PIECE[_device_of(parameters).type].of(numel)


def _device_of(parameters: Sequence[Tensor]) -> torch.device:
    """Return the device of all parameters.

    Raises:
        ValueError: unless that is a CPU or one CUDA GPU.
    """
    device, *others = {p.device for p in parameters}
    if others or device.type not in PIECE:
        found = ", ".join(sorted(map(str, [device, *others])))
        raise ValueError(f"The quantized all-reduce needs the model on a CPU or on one CUDA GPU, not on {found}.")
    return device


def _find_workers(group: Any, device: torch.device, config: QuantizedSettings, node: Hashable) -> list[list[int]]:
    """Collective: return the ranks of each worker: of each node if there are several, and otherwise single ranks.

    Raises:
        SyncError: if the ranks have different configurations.
        ValueError: if DDP's group spans nodes with several processes, and lacks some processes of the job.
    """
    if node is None:
        node = this_machine()
    table = torch.zeros(group.size(), 2, dtype=torch.int64, device="cpu")
    table[group.rank(), 0], table[group.rank(), 1] = _digest(node), _digest(config)
    table = table.to(device)
    dist.all_reduce(table, group=group)
    nodes, configs = table.T.tolist()
    if differing := [str(rank) for rank, other in enumerate(configs) if other != configs[0]]:
        raise SyncError(
            f"Rank {', '.join(differing)} has other bits or another seed than rank 0, or differs in error_feedback; "
            f"this rank has {config}. Give all ranks the same: their rounding is independent nevertheless."
        )
    workers = [[rank for rank, other in enumerate(nodes) if other == own] for own in dict.fromkeys(nodes)]
    if len(workers) in (1, group.size()):
        return [[rank] for rank in range(group.size())]
    if group.size() != dist.get_world_size():
        raise ValueError(
            "To reduce within each node, the hook creates process groups, which all processes of the job must do "
            "together: let DDP use the default group, or pass node=rank to make each process a worker."
        )
    return workers
