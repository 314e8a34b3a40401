"""The quantized all-reduce between the replicas of an FSDP2 model, driven by hooks on its sharded parameters.

FSDP2 calls these hooks after its reduce-scatter, with accumulated and unpadded gradients. Its own
``set_all_reduce_hook`` would send every micro-batch, in a buffer whose layout it does not reveal. For the latter
reason, its all-reduce on a mesh with replicas is replaced by one that sends nothing.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from enum import IntEnum
from functools import partial
from typing import Any, override
from weakref import WeakKeyDictionary, WeakMethod, WeakSet, ref

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.autograd import Variable
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.nn import Module

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.checks import check
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.quantized.advice import warn_if_mostly_vectors
from lightning_slowmo.quantized.bucket_all_reduce import log_first_line
from lightning_slowmo.quantized.fsdp_buckets import Bucket, Usage, make_buckets, parameters_by_unit
from lightning_slowmo.quantized.fsdp_guard import ReplicaGuard
from lightning_slowmo.quantized.fsdp_replicas import Replicas
from lightning_slowmo.quantized.model_mesh import (
    HYBRID_MESH,
    LeftToTheHook,
    check_divide_factors,
    fsdp_parameters,
    replicated_modules,
)
from lightning_slowmo.quantized.precision import choose_precision, is_elementwise
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.quantized.timed_hook import TimedHook
from lightning_slowmo.runtime.model_tensors import embedding_tables
from lightning_slowmo.runtime.report import SyncReport

_hooks: WeakKeyDictionary[Module, QuantizedFSDPHook] = WeakKeyDictionary()
"""The hook of each module that has parameters of its own. A hook lives for as long as one of its modules does."""


def check_allow_divergence(value: Any) -> None:
    """Raise a ValueError unless the option is a bool."""
    check("allow_divergence", value, isinstance(value, bool), "True or False")


def hooks_of(model: Module) -> set[QuantizedFSDPHook]:
    """Return the hooks that average some of a model's gradients."""
    return {_hooks[module] for module in model.modules() if module in _hooks and _hooks[module]._handles}


class _Status(IntEnum):
    """The status of a parameter after a backward pass. The highest of all ranks counts."""

    FROZEN = 0
    UNUSED = 1
    USED = 2
    LATE = 3  # its gradient has changed after its bucket was launched
    REMOVED = 4  # its gradient has arrived, and is gone


class QuantizedFSDPHook(TimedHook):
    """The state of the all-reduce, which :func:`register_quantized_fsdp_hook` creates.

    Attributes:
        passes: the number of backward passes with an all-reduce, which seeds the next one's rounding.
    """

    def __init__(
        self, model: Module, mesh: DeviceMesh | None, config: QuantizedSettings, *, allow_divergence: bool = False
    ) -> None:
        check_allow_divergence(allow_divergence)
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()  # after a forward pass alone, the root has its gathered parameters
        self._config, self._replicas, self._units = config, Replicas(model, mesh, config), parameters_by_unit(model)
        self._replicated = WeakSet(replicated_modules(model))
        averaged = fsdp_parameters(self._replicated) or set(model.parameters())
        floats = ((name, p) for name, p in model.named_parameters() if p.is_floating_point() or p.is_complex())
        self._names = {p: name for name, p in floats if p in averaged}
        self._known, self._tables = set(model.parameters()), embedding_tables(model)
        self._watch(self._names)
        self._within_worker: WeakSet[Module] = WeakSet()  # the modules whose FSDP2 does not see the other workers
        if self._replicas.across.size() > 1 and not self._replicated:
            self._within_worker.update(module for module in model.modules() if isinstance(module, FSDPModule))
        check_divide_factors(self._within_worker)
        self.passes, self._volume = 0, SyncReport(count=0)
        self._syncing, self._warned = True, False
        self._restarted = True  # whether the next pass is the first of the run, or the first after a save
        self._means: dict[Tensor, tuple[ref[Any], int]] = {}  # the storages and versions of all-reduced gradients
        self._task: int | None = None  # the latest run of autograd that has produced a gradient
        self._unsynced: set[Tensor] = set()  # the parameters with a gradient since the previous all-reduce
        self._arrivals: Counter[Tensor] = Counter()  # the gradients of each parameter in this pass
        self._expected: dict[Tensor, int] = {}  # the same for the latest pass that has used the parameter
        self._sent: dict[Tensor, int] = {}  # the same at the launch of its bucket
        self._waiting: deque[Bucket] = deque()
        self._launched: set[Bucket] = set()
        self._usage = Usage(self._units)
        self._streams: set[torch.cuda.Stream] = set()
        self._plan({p for p in self._names if p.requires_grad})
        self._guard = ReplicaGuard(model, self._replicas, self._attach(model), allow_divergence)
        self._warn_if_idle(model, found_mesh=mesh is None)
        if self._rounds:
            warn_if_mostly_vectors([*self._trained])
        self._choose_if_given()

    @property
    def bytes_sent(self) -> int:
        """The bytes of gradients that this worker has sent to other workers, with all its processes."""
        return self._volume.bytes_sent

    @property
    @override
    def _rounds(self) -> bool:
        return self._replicas.across.size() > 1

    @property
    @override
    def _averaged(self) -> Collection[Tensor]:
        return self._trained

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients in this context without sending them between workers. They stay sharded."""
        with temporarily(self, _syncing=False):
            yield

    def compare_replicas(self) -> None:
        """Collective: compare a sample of each parameter between the workers. Call this before saving a checkpoint.

        Raises:
            SyncError: on all ranks, if a trained parameter has diverged and ``allow_divergence`` is not set.
        """
        self._guard.compare()

    # Set-up -----------------------------------------------------------------------------------------------------------

    def _plan(self, trained: set[Tensor]) -> None:
        """Collective: make the buckets of the trained parameters."""
        units = [[p for p in unit if p in trained] for unit in self._units]
        self._trained, self._buckets = trained, make_buckets(units, self._replicas, self._config)
        self._unsplit = [*map(copy, self._buckets)]
        self._all_reduces = {bucket.all_reduce for bucket in self._buckets if bucket.all_reduce}
        self._counted_bytes = 0
        largest = max(self._buckets, key=lambda bucket: sum(p.numel() for p in bucket.parameters), default=None)
        self._measure(largest.all_reduce if largest else None)

    @override
    def _apply_choice(self) -> None:
        self._set_precision()
        workers = self._replicas.across.size()
        sizes = [dist.get_world_size() // workers] * workers
        log_first_line(self._config, self._optimizers.kinds, sizes, self._all_reduces)

    def _set_precision(self) -> None:
        for all_reduce in self._all_reduces:
            all_reduce.choose(self._optimizers.kinds, self._tables, self._masks.masked)

    @property
    @override
    def _touched(self) -> Mapping[Tensor, float]:
        return {table: share for each in self._all_reduces for table, share in each.touched.items()}

    @property
    @override
    def _ranks(self) -> int:
        return dist.get_world_size()

    @override
    def _maxima(self, values: Sequence[int]) -> list[int]:
        return self._replicas.maximum(values)

    @override
    def _rebuild(self) -> None:
        for all_reduce in self._all_reduces:
            all_reduce.close()
        if self._handles:  # not closed
            self._plan(self._trained)
            self._watch(self._names)
            self._choose_if_given()

    @override
    def _restart(self) -> None:
        self._restarted = True
        for all_reduce in self._all_reduces:
            all_reduce.residuals.restart()

    def _attach(self, model: Module) -> dict[Tensor, int | None]:
        """Hook the parameters, also the frozen ones, which may be unfrozen later, and return the ids of the hooks."""
        self._handles = [model.register_load_state_dict_post_hook(_weakly(self._check_parameters))]
        ids: dict[Tensor, int | None] = dict.fromkeys(self._known)
        for p in self._names:
            self._handles.append(p.requires_grad_().register_post_accumulate_grad_hook(_weakly(self._on_gradient)))
            p.requires_grad_(p in self._trained)
            ids[p] = self._handles[-1].id
        for module in self._replicated:
            module.set_custom_all_reduce(LeftToTheHook())
        _hooks.update({module: self for module in model.modules() if [*module.parameters(recurse=False)]})
        return ids

    def _warn_if_idle(self, model: Module, found_mesh: bool) -> None:
        if found_mesh and self._replicas.across.size() == 1:
            rank_zero_warn(f"The model's mesh has one replica, so nothing is quantized. For more, {HYBRID_MESH}.")
        elif not self._trained and any(p.requires_grad for p in model.parameters()):
            rank_zero_warn(
                "No trained parameter is sharded, so nothing is quantized: the hook replaces only FSDP2's all-reduce. "
                "To quantize the gradients of adapters, add them before the model is sharded."
            )

    def _check_parameters(self, model: Module, _: Any) -> None:
        if any(p.requires_grad and p not in self._known for p in model.parameters()):
            raise ValueError(
                "The model has new parameters, whose gradients would not be all-reduced: call "
                "load_state_dict(assign=True) before the hook is registered, or load without assign."
            )

    def _close(self) -> None:
        """Remove the hook from its model, and release the threads and the parameters."""
        self._guard.close()
        self._stop_watching()
        while self._replicated:
            self._replicated.pop().set_custom_all_reduce(None)
        for handle in self._handles:
            handle.remove()
        for all_reduce in self._all_reduces:
            all_reduce.close()
        for value in vars(self).values():
            if isinstance(value, dict | set | list | deque):
                value.clear()
        self._replicas.unsharded.clear()

    # A backward pass --------------------------------------------------------------------------------------------------

    def _on_gradient(self, p: Tensor) -> None:
        """Launch the buckets that are complete, in one order on all ranks."""
        self._unsynced.add(p)
        self._warn_if_accumulating(p)
        if not self._syncing:
            return
        if (task := torch._C._current_graph_task_id()) != self._task:
            _after_backward(self._finish_pass)
            self._task = task
        if not self._arrivals:
            check_divide_factors(self._within_worker)
            self._check_choice()
            if not self._optimizers.due:
                self._begin_pass(self._usage.expected(self._buckets))
        self._arrivals[p] += 1
        if p.is_cuda:  # FSDP2 calls this on its reduce-scatter stream, of which each root module has one
            self._streams.add(torch.cuda.current_stream(p.device))
        while self._waiting and self._is_complete(self._waiting[0]):
            self._wait_for_gradients()
            self._launch_next()

    def _warn_if_accumulating(self, p: Tensor) -> None:
        """Warn once if FSDP2 has added to an all-reduced gradient. Unlike zeroing, that keeps a DTensor's version."""
        if p not in self._means or self._warned:
            return
        storage, version = self._means.pop(p)
        if self._all_reduces and p.grad is not None and _storage(p.grad) is storage() and p.grad._version == version:
            self._warned = True
            rank_zero_warn(
                "Gradients are accumulated without no_sync, so their sum is sent and rounded after every batch. Run "
                "all but the last batch of a step under hook.no_sync(), fabric.no_backward_sync(model), "
                "set_requires_all_reduce(False) on a mesh with replicas or, in manual optimization, "
                "optimizer.toggle_model(sync_grad=False)."
            )

    def _begin_pass(self, buckets: list[Bucket]) -> None:
        for all_reduce in self._all_reduces:
            all_reduce.begin_pass(self.passes)
        self._waiting = deque(sorted(buckets, key=lambda bucket: bucket.data_parallel is not None))

    def _is_complete(self, bucket: Bucket) -> bool:
        """Return whether a bucket has as many gradients as in earlier passes. A wrong guess costs only time and bytes.

        Unsharded parameters wait for the end of the pass: the ranks of a worker may use different ones, and must not
        interleave their all-reduce with FSDP2's collectives in different orders.
        """
        default = 0 if self._expected else 1
        arrived = (self._arrivals[p] >= self._expected.get(p, default) for p in reversed(bucket.parameters))
        return bucket.data_parallel is None and all(arrived)

    def _launch_next(self) -> None:
        bucket = self._waiting.popleft()
        self._sent |= {p: self._arrivals[p] for p in bucket.parameters}
        self._launched.add(bucket)
        bucket.launch(is_last=all(later.all_reduce is not bucket.all_reduce for later in self._waiting))

    def _wait_for_gradients(self) -> None:
        """Make a GPU's current stream wait for the streams that have produced gradients."""
        for stream in self._streams:
            torch.cuda.current_stream(stream.device).wait_stream(stream)

    @torch.no_grad()
    def _finish_pass(self) -> None:
        """Collective: complete the all-reduce at the end of a backward pass.

        1. Launch the remaining buckets of those that the pass was expected to use. All remain if the precision has yet
           to be chosen: earlier, a rank that waited for the others could hold up a collective of FSDP2.
        2. While they are in flight, agree on the status of each parameter.
        3. Send the buckets with unexpected or late gradients, or new buckets if parameters have been unfrozen.
        4. Write the means. A parameter that no rank has used keeps its gradient, usually None.
        5. Let the guard count the pass.
        """
        if not self._arrivals:  # each nested pass has queued a call
            return
        # 1.
        if self._optimizers.due:
            self._choose()
            self._begin_pass(self._usage.expected(self._buckets))
        self._wait_for_gradients()
        while self._waiting:
            self._launch_next()
        # 2.
        status = self._agree()
        # 3.
        unfrozen = {p for p in status if status[p] > _Status.FROZEN} - self._trained
        for bucket in self._buckets:
            needs_launch = _Status.LATE if bucket in self._launched else _Status.USED
            if unfrozen or any(status[p] >= needs_launch for p in bucket.parameters):
                bucket.finish(used=())
                self._waiting.append(bucket)
        if unfrozen:
            self._add_to_report(count=0)
            self._plan(self._trained | unfrozen)
            self._set_precision()
            self._begin_pass(self._buckets)
        while self._waiting:
            self._launch_next()
        # 4.
        used = {p for p in status if status[p] >= _Status.USED}
        for bucket in self._buckets:
            bucket.finish(used)
        for stream in self._streams:  # they have allocated the buckets, and may now reuse the memory
            stream.wait_stream(torch.cuda.current_stream(stream.device))
        self._add_to_report(count=1)
        self._means = {p: (ref(_storage(p.grad)), p.grad._version) for p in used if p.grad is not None}
        self.passes += 1
        self._record_usage(used)
        for record in (self._unsynced, self._arrivals, self._sent, self._launched, self._streams):
            record.clear()
        # 5.
        self._guard.after_pass()

    def _record_usage(self, used: set[Tensor]) -> None:
        """Add a pass to those from which the next one is predicted.

        A wrong prediction changes the residuals of error feedback, so the passes before a save must not count. They are
        forgotten only here, after the ranks have agreed on it, since a script may save on one rank.
        """
        if self._restarted and choose_precision(self._config, is_elementwise(self._optimizers.kinds)).error_feedback:
            self._expected, self._usage, self._buckets = {}, Usage(self._units), [*map(copy, self._unsplit)]
        self._restarted = False
        self._expected |= self._arrivals
        self._usage.record(used, self._buckets)

    def _agree(self) -> dict[Tensor, int]:
        """Collective: return each parameter's status, and sort the buckets by when their gradients have arrived."""
        position = {p: index for index, p in enumerate(self._arrivals)}
        ends = [max(position.get(p, 0) for p in bucket.parameters) for bucket in self._buckets]
        restarted, *agreed = self._replicas.maximum([int(self._restarted), *ends, *map(self._status, self._names)])
        self._restarted = bool(restarted)
        self._buckets.sort(key=dict(zip(self._buckets, agreed, strict=False)).__getitem__)
        status: dict[Tensor, int] = dict(zip(self._names, agreed[len(ends) :], strict=True))
        if removed := [name for p, name in self._names.items() if status[p] == _Status.REMOVED]:
            raise RuntimeError(
                f"The gradient of {removed[0]} was removed before its all-reduce, which ends with the backward pass: "
                "step the optimizer after backward(), not in a hook."
            )
        return status

    def _status(self, p: Tensor) -> _Status:
        if p.grad is None and self._arrivals[p]:
            return _Status.REMOVED
        if p.grad is None or p not in self._unsynced:
            return _Status.UNUSED if p.requires_grad else _Status.FROZEN
        return _Status.LATE if self._arrivals[p] > self._sent.get(p, 0) else _Status.USED

    def _add_to_report(self, count: int) -> None:
        """Collective: add the finished all-reduces of the worker's processes, whose shards may differ in size."""
        total = self._replicas.sum_in_worker(sum(all_reduce.bytes_sent for all_reduce in self._all_reduces))
        sent, self._counted_bytes = total - self._counted_bytes, total
        self._volume += SyncReport(sent, sent, payload_bytes=sent, count=count)


def _storage(gradient: Tensor) -> Any:
    """Return what identifies a gradient. A weak reference to the tensor itself would make ``model.to()`` fail."""
    return local_shard(gradient).untyped_storage()


def _after_backward(function: Callable[[], None]) -> None:
    """Call a function at the end of the outermost backward pass, after FSDP2 has reduce-scattered its last gradients.

    Raises:
        RuntimeError: if no backward pass is running.
    """
    if torch._C._current_graph_task_id() < 0:
        raise RuntimeError(
            "FSDP2 has reduced a gradient outside backward(), where the quantized all-reduce cannot follow it: remove "
            "set_manual_backward_finalization(True), and accumulate gradients with the hook's no_sync()."
        )

    @torch.compiler.disable
    def call_unless_nested() -> None:
        if node := torch._C._current_autograd_node():  # a reentrant activation checkpoint has run this pass
            node.register_hook(lambda *_: _after_backward(function))
        else:
            function()

    queue = Variable._execution_engine.queue_callback
    queue(partial(queue, call_unless_nested))  # behind the callbacks that FSDP2 has yet to queue


def _weakly(method: Callable[..., None]) -> Callable[..., None]:
    """Wrap a method without keeping its object alive: the garbage collector misses cycles through a tensor's hooks."""
    reference = WeakMethod(method)

    @torch.compiler.disable
    def call(*arguments: Any) -> None:
        if alive := reference():
            alive(*arguments)

    return call
