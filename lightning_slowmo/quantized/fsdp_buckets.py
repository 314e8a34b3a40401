"""Groups the gradient shards of an FSDP2 model into buckets, and all-reduces each between the workers."""

from collections import Counter, deque
from collections.abc import Container, Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.futures import Future
from torch.nn import Module

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import _digest
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce
from lightning_slowmo.quantized.fsdp_replicas import Replicas
from lightning_slowmo.quantized.settings import QuantizedSettings

SMALLEST_BUCKET = {"cpu": 2**15, "cuda": 2**22}
"""The elements of a process's shards from which a bucket is closed at the end of a unit."""

REMEMBERED_PASSES = 64
"""The backward passes from which the units of the next one are predicted."""


@dataclass(eq=False)
class Bucket:
    """Parameters with one dtype and one kind of sharding, whose gradients are sent together.

    Attributes:
        index: the number of the bucket.
        all_reduce: the all-reduce between the workers; None for a single worker.
        data_parallel: for unsharded parameters, the group that first averages them exactly within the worker.
        parameters: the parameters.
    """

    index: int
    all_reduce: BucketAllReduce | None
    data_parallel: Any
    parameters: list[Tensor] = field(default_factory=list)
    _flat: Tensor | None = None
    _future: Future[Tensor] | None = None

    def launch(self, is_last: bool = True) -> None:
        """Collective: copy the gradients, with zeros for missing ones, and start the all-reduce of the copy.

        Args:
            is_last: whether no further bucket of this one's all-reduce waits for its launch.
        """
        if self.all_reduce is None and self.data_parallel is None:
            return
        self._flat = torch.cat([local_tensor(_gradient(p)).flatten() for p in self.parameters])
        if len(self._flat) and self.data_parallel is not None:
            dist.all_reduce(self._flat.div_(self.data_parallel.size()), group=self.data_parallel)
        if len(self._flat) and self.all_reduce:
            self._future = self.all_reduce.launch(self.index, self.parameters, self._flat, flush=is_last)

    def finish(self, used: Container[Tensor]) -> None:
        """Collective: wait for the means, and make them the gradients of the used parameters."""
        flat, future, self._flat, self._future = self._flat, self._future, None, None
        if future is not None and self.all_reduce:
            self.all_reduce.send_tables()
            future.wait()
        if flat is None:
            return
        sizes, gradients, means = [local_tensor(p).numel() for p in self.parameters], [], []
        for p, mean in zip(self.parameters, flat.split(sizes), strict=True):
            if p in used:
                p.grad = _gradient(p)
                gradients.append(local_tensor(p.grad))
                means.append(mean.view_as(gradients[-1]))
        if gradients:
            torch._foreach_copy_(gradients, means)


class Usage:
    """Predicts which units the next backward pass uses, so that only their buckets are launched while it runs.

    Its records are those on which all ranks have agreed, so all predict the same. A wrong guess costs time or bytes.
    """

    def __init__(self, units: Sequence[Sequence[Tensor]]) -> None:
        self._unit_of = {id(p): index for index, unit in enumerate(units) for p in unit}
        self._passes: deque[frozenset[int]] = deque(maxlen=REMEMBERED_PASSES)

    def record(self, used: Iterable[Tensor], buckets: list[Bucket]) -> None:
        """Add a pass, and split each bucket of which it has used only some units."""
        units = frozenset(self._unit_of[id(p)] for p in used)
        self._passes.append(next((same for same in self._passes if same == units), units))  # compares by identity
        for bucket in [*buckets]:
            idle = [p for p in bucket.parameters if self._unit_of[id(p)] not in units]
            if 0 < len(idle) < len(bucket.parameters):
                bucket.parameters = [p for p in bucket.parameters if self._unit_of[id(p)] in units]
                buckets.append(Bucket(len(buckets), bucket.all_reduce, bucket.data_parallel, idle))

    def expected(self, buckets: Sequence[Bucket]) -> list[Bucket]:
        """Return the buckets that the next pass is likely to use; before the first, all."""
        if not self._passes:
            return [*buckets]
        units = next_units([*self._passes])
        return [bucket for bucket in buckets if any(self._unit_of[id(p)] in units for p in bucket.parameters)]


def next_units(passes: list[frozenset[int]]) -> frozenset[int]:
    """Continue a cycle of passes that has repeated. Without one, return the units of at least half of the passes.

    Example:
        >>> head, trunk = frozenset({0}), frozenset({1, 2})
        >>> next_units([head, head, trunk, head, head, trunk, head, head]) == trunk
        True
        >>> next_units([head, trunk, head, head]) == head
        True
    """
    for period in range(1, len(passes) // 2 + 1):
        if passes[period:] == passes[:-period]:
            return passes[-period]
    counts = Counter(unit for units in passes for unit in units)
    return frozenset(unit for unit, count in counts.items() if 2 * count >= len(passes))


def parameters_by_unit(model: Module) -> list[list[Tensor]]:
    """Return the parameters of each ``fully_shard`` module and then the rest, in the usual order of a backward pass."""
    seen: set[Tensor] = set()
    units: list[list[Tensor]] = []
    for module in reversed([*model.modules()]):
        if module is model or isinstance(module, FSDPModule):
            units.append([p for p in module.parameters() if p not in seen])
            seen.update(units[-1])
    return units


def make_buckets(units: Sequence[Sequence[Tensor]], replicas: Replicas, config: QuantizedSettings) -> list[Bucket]:
    """Collective: return the same buckets on all ranks. They end where units do, and small units share one."""
    all_reduces = _all_reduces([p for unit in units for p in unit], replicas.across, config)
    smallest = SMALLEST_BUCKET[replicas.device.type] * dist.get_world_size() // replicas.across.size()
    buckets: list[Bucket] = []
    filling: dict[Hashable, Bucket] = {}
    for unit in units:
        for p in unit:
            key = _sharding(p), _gradient_dtype(p)
            if key not in filling:
                group = replicas.data_parallel if p in replicas.unsharded else None
                filling[key] = Bucket(len(buckets), all_reduces.get(_sharding(p)), group)
                buckets.append(filling[key])
            filling[key].parameters.append(p)
        filling = {key: each for key, each in filling.items() if sum(p.numel() for p in each.parameters) < smallest}
    return buckets


def _all_reduces(
    parameters: Sequence[Tensor], group: Any, config: QuantizedSettings
) -> dict[Hashable, BucketAllReduce]:
    """Collective: return an all-reduce for each kind of sharding, or none for a single worker.

    The seed depends on the shard, and not on the rank. So processes of one worker that hold the same elements, such as
    those of a layer that tensor parallelism replicates, round alike and stay equal.
    """
    if group.size() == 1:
        return {}
    found: dict[Hashable, BucketAllReduce] = {}
    for index, kind in enumerate(dict.fromkeys(map(_sharding, parameters))):
        mesh, dimensions = kind
        seed = _digest((config.seed, index, [mesh.get_local_rank(dimension) for dimension in dimensions]))
        own = [p for p in parameters if _sharding(p) == kind]
        found[kind] = BucketAllReduce(replace(config, seed=seed), own, group, node=group.rank())
    return found


def _sharding(p: Tensor) -> tuple[Any, tuple[int, ...]]:
    """Return a parameter's device mesh, and the dimensions of the mesh along which its shards differ."""
    if not isinstance(p, DTensor):
        return None, ()
    return p.device_mesh, tuple(index for index, placement in enumerate(p.placements) if not placement.is_replicate())


def _gradient_dtype(p: Tensor) -> torch.dtype:
    return p.grad_dtype or p.dtype


def _gradient(p: Tensor) -> Tensor:
    """Return a parameter's gradient, or zeros, distributed like the parameter."""
    if p.grad is None:
        return torch.zeros_like(p, dtype=_gradient_dtype(p))
    if isinstance(p, DTensor) and isinstance(p.grad, DTensor) and p.grad.placements != p.placements:
        p.grad = p.grad.redistribute(placements=p.placements)  # sequence parallelism leaves partial sums
    return p.grad
