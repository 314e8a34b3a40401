"""The quantized all-reduce as a communication hook of DistributedDataParallel."""

import weakref
from collections.abc import Collection, Hashable, Mapping, Sequence
from traceback import walk_stack
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.costs.bucket_sizes import bucket_numel, gpu_bucket_limits
from lightning_slowmo.profiling import labelled
from lightning_slowmo.quantized.accumulation import AccumulationWatch
from lightning_slowmo.quantized.advice import warn_if_mostly_vectors
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce, _device_of, log_first_line
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.quantized.timed_hook import TimedHook
from lightning_slowmo.runtime.model_tensors import embedding_tables
from lightning_slowmo.runtime.report import SyncReport


@torch.compiler.disable  # a compiled step may call backward(), and with it this hook
def quantized_all_reduce(hook: QuantizedHook, bucket: dist.GradBucket) -> Future[Tensor]:
    """Launch the all-reduce of a bucket, and return its future."""
    with labelled("quantized_all_reduce"):
        return hook._launch(bucket)


class QuantizedHook(TimedHook):
    """The state of the hook, which :func:`register_quantized_hook` creates.

    Attributes:
        passes: the number of backward passes with an all-reduce, which seeds the next one's rounding.
    """

    _closed = False

    def __init__(self, model: DistributedDataParallel, config: QuantizedSettings, node: Hashable) -> None:
        self._group, self.passes = model.process_group, 0
        self._accumulation = AccumulationWatch()
        self._open(model, config, node)

    def _open(self, model: DistributedDataParallel, config: QuantizedSettings, node: Hashable) -> None:
        """Collective: connect the workers, and count from zero. The hook closes when its model is discarded."""
        parameters = reduced_parameters(model.module)
        self._config, self._node = config, node
        self._all_reduce = BucketAllReduce(config, parameters, self._group, node)
        self._measure(self._all_reduce)
        if self._rounds:
            warn_if_mostly_vectors(parameters)
        self._watch(parameters)
        self._model = weakref.ref(model, lambda _: self._close())
        self._previous_bucket: int | None = None
        self._sparse_bytes = self._count = 0
        self._closed = False
        self._choose_if_given()

    @override
    def _apply_choice(self) -> None:
        ddp: Any = self._model()
        all_reduce, kinds = self._all_reduce, self._optimizers.kinds
        all_reduce.choose(kinds, embedding_tables(ddp.module), self._masks.masked)
        log_first_line(self._config, kinds, [len(ranks) for ranks in all_reduce.workers], [all_reduce])

    @property
    @override
    def _ranks(self) -> int:
        return self._group.size()

    @override
    def _maxima(self, values: Sequence[int]) -> list[int]:
        maxima = torch.tensor(values, device=self._all_reduce.device)
        dist.all_reduce(maxima, dist.ReduceOp.MAX, group=self._group)
        return maxima.tolist()

    def _close(self) -> None:
        """Release the threads and the memory. Any further backward pass takes DDP's exact all-reduce."""
        if not self._closed:
            self._closed = True
            self._all_reduce.close()
            self._accumulation.release()
            self._stop_watching()

    @override
    def _rebuild(self) -> None:
        if not self._closed and (model := self._model()) is not None:
            self._close()
            self._open(model, self._config, self._node)

    @override
    def _restart(self) -> None:
        self._all_reduce.residuals.restart()

    def __getstate__(self) -> dict[str, Any]:
        """Keep only the count: DDP copies and pickles the state of its hook, and does not register it again."""
        return {"passes": self.passes}

    @property
    def bytes_sent(self) -> int:
        """The bytes of gradients that this worker has sent to others. On several nodes, a worker is a ``node``."""
        return self._all_reduce.bytes_sent + self._sparse_bytes

    @property
    @override
    def _rounds(self) -> bool:
        return len(self._all_reduce.workers) > 1

    @property
    @override
    def _averaged(self) -> Collection[Tensor]:
        return self._all_reduce._parameters

    @property
    @override
    def _touched(self) -> Mapping[Tensor, float]:
        return self._all_reduce.touched

    @property
    def _volume(self) -> SyncReport:  # type: ignore[override]
        sent = self.bytes_sent
        return SyncReport(sent, sent, count=self._count, payload_bytes=sent)

    def _launch(self, bucket: dist.GradBucket) -> Future[Tensor]:
        if self._previous_bucket is None or bucket.index() <= self._previous_bucket:
            self._begin_pass()
        self._previous_bucket, gradients = bucket.index(), bucket.buffer()
        if gradients.is_sparse or self._group.size() == 1 or self._closed:
            self._all_reduce.flush()
            mean = self._launch_exactly(gradients)
        else:
            parameters = bucket.parameters()
            self._accumulation.watch(parameters)
            mean = self._all_reduce.launch(bucket.index(), parameters, gradients, flush=self._may_be_last(bucket))
        if self._may_be_last(bucket):
            self._all_reduce.send_tables()
        scale = self._group.size() / self._divisor
        return mean if scale == 1 else mean.then(lambda done: done.value().mul_(scale))

    def _may_be_last(self, bucket: dist.GradBucket) -> bool:
        """Return whether DDP might wait for a bucket without launching another. It can skip those that are unused."""
        return bucket.is_last() or getattr(self._model(), "skip_all_reduce_unused_params", False)

    def _begin_pass(self) -> None:
        self._divisor = self._find_divisor()
        if not self._closed:
            self._check_choice()
            self._choose()
            static_graph = getattr(self._model(), "static_graph", False)
            self._all_reduce.begin_pass(self.passes, passes_before_rebuild=2 if static_graph else 1)
            if (timer := self._all_reduce.timer) and getattr(self._model(), "find_unused_parameters", False):
                timer.clock.current.untimed["allreduce"] -= 1  # DDP's of the used parameters ends with the last bucket
            self.passes += 1
            self._count += 1

    def _find_divisor(self) -> int:
        """Collective: return the number of ranks by which DDP would divide the sum of the gradients.

        Under ``join(divide_by_initial_world_size=False)`` these are the ranks that still have inputs. DDP does not pass
        their number to a hook, so they are counted again. A rank without inputs is recognized by the hook's caller.
        """
        ddp: Any = self._model()
        if getattr(ddp, "_divide_by_initial_world_size", True):
            return self._group.size()
        if not (ddp._join_config.enable and ddp._join_config.is_first_joinable):
            return self._group.size()
        has_joined = any(frame.f_code is ddp._match_all_reduce_for_bwd_pass.__code__ for frame, _ in walk_stack(None))
        active = torch.tensor([int(not has_joined)], device=ddp.device)
        dist.all_reduce(active, group=self._group)
        return int(active)

    def _launch_exactly(self, gradients: Tensor) -> Future[Tensor]:
        """Launch DDP's own all-reduce. gloo gathers the rows of a sparse gradient."""
        size = self._group.size()
        if gradients.is_sparse:
            self._sparse_bytes += (size - 1) * (gradients._values().nbytes + gradients._indices().nbytes)
        work = dist.all_reduce(gradients.div_(size), group=self._group, async_op=True)
        return work.get_future().then(lambda done: done.value()[0])


def reduced_parameters(module: Module) -> list[Tensor]:
    """Return the parameters whose gradients DDP all-reduces. Those that it ignores may differ between the ranks."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    found = {}
    for prefix, owner in module.named_modules():
        for name, p in owner.named_parameters(recurse=False):
            if p.requires_grad and f"{prefix}.{name}" not in ignored:  # as DDP's reducer names it, also at the top
                found[id(p)] = p
    return [*found.values()]


def bucket_options(module: Module, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of DDP for the buckets that suit the hook; none if those ``given`` have a size."""
    trained = reduced_parameters(module)
    if given.get("bucket_cap_mb") or given.get("bucket_cap_mb_list") or not trained:  # without any, DDP has an error
        return {}
    if torch._dynamo.utils.get_optimize_ddp_mode() == "python_reducer":  # DDP must get as far as the hook's refusal
        return {}
    lengths = [p.numel() for p in trained]
    megabytes = trained[0].itemsize / 2**20
    if _device_of(trained).type == "cpu":
        return {"bucket_cap_mb": bucket_numel(sum(lengths), "cpu") * megabytes}
    # DDP rebuilds its buckets in the order of the backward pass, unless the used parameters may change.
    if given.get("static_graph") or not given.get("find_unused_parameters"):
        lengths.reverse()
    return {"bucket_cap_mb_list": [limit * megabytes for limit in gpu_bucket_limits(lengths)]}
