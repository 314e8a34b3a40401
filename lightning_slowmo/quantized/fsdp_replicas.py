"""Connects the replicas of a sharded model, checks them, and makes them equal before training.

If only some ranks call the model with gradients before the first step, they wait for the others: for up to 20 s under
the Trainer, and otherwise for up to half of the process group's timeout. They then continue, and the weights are copied
in the first step instead.
"""

from collections.abc import Callable, Sequence
from secrets import randbits
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from lightning_slowmo.communication.checksums import _digest
from lightning_slowmo.communication.control_plane import _default_store
from lightning_slowmo.communication.equal_tensors import broadcast, differing_tensors
from lightning_slowmo.communication.process_groups import SyncError, _new_all_to_all_subgroup, default_backend
from lightning_slowmo.communication.store import BoundedStore, all_arrive
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.quantized.bucket_all_reduce import _device_of
from lightning_slowmo.quantized.hook_transport import TaggedPeers, _timeout_of
from lightning_slowmo.quantized.model_mesh import (
    HYBRID_MESH,
    check_custom_all_reduce,
    find_ranks,
    fsdp_parameters,
    replicated_modules,
)
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.runtime.model_tensors import shared_tensors

SHORT_WAIT = 20.0
"""The seconds after which a process assumes that the others may never arrive where it waits."""

_groups: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""The process groups that all models and fits share, for as long as the default group exists."""


class Replicas:
    """Collective: connect each process with those that hold the same shards, and copy worker 0's weights to them.

    Control messages use gloo and the CPU, so that reading them never waits for a GPU.

    Args:
        model: the model, with its parameters in their sharded state.
        mesh: the workers, the data-parallel ranks of each, and optionally its tensor-parallel ranks; None for
            the model's own mesh.
        config: the settings, which all ranks must share.

    Attributes:
        device: the device of the gradients.
        across: the process group of the ranks with this process's shards, one in each worker.
        data_parallel: the process group of this worker's data-parallel ranks; None if no parameter needs it.
        unsharded: the parameters of which each data-parallel rank has a copy, whose gradients FSDP2 does not average.
            On a mesh with replicas there are none: as in torch, such parameters are left to the caller.
        short_wait: :data:`SHORT_WAIT`, or less under a short timeout.

    Raises:
        ValueError: if the mesh or a parameter is not supported.
        SyncError: if the ranks have different models or settings.
    """

    def __init__(self, model: nn.Module, mesh: DeviceMesh | None, config: QuantizedSettings) -> None:
        ranks = find_ranks(model, mesh)
        workers, data_parallel = ranks.flatten(1), ranks.transpose(1, 2).flatten(0, 1)
        shards = (p.device_mesh for p in model.parameters() if isinstance(p, DTensor))
        self._timeout = _timeout_of(dist.group.WORLD, torch.device((mesh or next(shards)).device_type))
        self._control = [TaggedPeers(self._group("control", rows, "gloo"), 0) for rows in (workers, workers.T)]
        tensors = shared_tensors(model)
        self._compare(model, config)
        _check_model(model)
        check_custom_all_reduce(replicated_modules(model))
        replicated = fsdp_parameters(replicated_modules(model))
        _check_within_worker(model, _own_row(workers), replicated)
        self.unsharded = set() if replicated else _find_unsharded(model, _own_row(data_parallel))
        self.device = _device_of([p for p in model.parameters() if p.requires_grad] or [*model.parameters()][:1])
        backend = default_backend(self.device)
        self.across = self._group("gradients", workers.T, backend)
        self.data_parallel = self._group("gradients", data_parallel, backend) if self.unsharded else None
        if self.unsharded:
            self._broadcast(self.data_parallel, [p for p in model.parameters() if p in self.unsharded])
        self._broadcast(self.across, [*tensors.values()])
        (token,) = self.maximum([randbits(31)])  # torchrun's store keeps the keys of earlier attempts
        self._store = BoundedStore(_default_store(), f"slowmo/replicas/{token}", self._timeout)
        self.short_wait = min(SHORT_WAIT, self._timeout.total_seconds() / 4)

    def equalize(self, parameters: Sequence[Tensor]) -> bool:
        """Collective: copy worker 0's values of the parameters that differ, and return whether any rank has had one."""
        differed = False
        if self.unsharded:
            differed = self._broadcast(self.data_parallel, [p for p in parameters if p in self.unsharded])
        differed |= self._broadcast(self.across, parameters)
        return bool(self.maximum([differed])[0])

    def of_first_worker[T](self, value: T) -> T:
        """Collective: return the object of the process that has this process's shards in worker 0."""
        message, group = [value], self._control[1].group
        dist.broadcast_object_list(message, dist.get_global_rank(group, 0), group)
        return message[0]

    def gather[T](self, value: T) -> list[T]:
        """Collective: return a small object of each process."""
        values = [value]
        for peers in self._control:
            rows: list[Any] = [None] * peers.size
            dist.all_gather_object(rows, values, peers.group)
            values = [each for row in rows for each in row]
        return values

    def maximum(self, values: Sequence[int], dtype: torch.dtype = torch.int32) -> list[int]:
        """Collective: return the element-wise maximum over all processes, with one exchange between the workers."""
        row = torch.tensor(values, dtype=dtype, device="cpu")
        for peers in self._control:
            row = peers.all_to_all(row.expand(peers.size, -1)).amax(0)
        return row.tolist()

    def all_arrive(self, name: str, seconds: float, on_long_wait: Callable[[], None] | None = None) -> bool:
        """Return whether all processes arrive at ``name`` in time, as :func:`all_arrive` does.

        This process waits for at most half of the timeout, which others may be using up. It calls ``on_long_wait`` once
        the wait has exceeded :attr:`short_wait`.
        """

        def while_waiting(waited: float) -> None:
            nonlocal on_long_wait
            if on_long_wait and waited > self.short_wait:
                on_long_wait()
                on_long_wait = None

        seconds = min(seconds, self._timeout.total_seconds() / 2)
        return all_arrive(self._store, name, dist.get_world_size(), seconds, while_waiting)

    def sum_in_worker(self, value: int) -> int:
        """Collective: return the sum over this worker's processes."""
        peers = self._control[0]
        return int(peers.all_to_all(torch.full((peers.size, 1), value, device="cpu")).sum())

    def _group(self, purpose: str, rows: Tensor, backend: str) -> Any:
        """Collective: return the process group of this rank's row. A mesh's own groups ignore the user's timeout."""
        groups, key = _groups.setdefault(dist.group.WORLD, {}), f"{purpose} {backend} {rows.tolist()}"
        if key not in groups:
            groups[key] = _new_all_to_all_subgroup(rows.tolist(), backend, self._timeout)
        return groups[key]

    def _compare(self, model: nn.Module, config: QuantizedSettings) -> None:
        """Collective: raise a SyncError on all ranks unless they have the same settings and the same kind of model."""
        tensors = (*model.parameters(), *shared_tensors(model).values())
        layout = [(t.shape, t.dtype, t.requires_grad, getattr(t, "placements", None)) for t in tensors]
        shared = {
            "bits and seed": (config.bits, config.seed),
            "error_feedback": config.error_feedback,
            "shapes, dtypes, sharding and frozen parameters": layout,
        }
        for what, value in shared.items():
            highest, negated_lowest = self.maximum([_digest(value), -_digest(value)], torch.int64)
            if highest != -negated_lowest:
                raise SyncError(f"The ranks cannot average their gradients: give all of them the same {what}.")

    def _broadcast(self, group: Any, tensors: Sequence[Tensor]) -> bool:
        """Collective: copy the tensors that differ from a group's first rank, and return whether there are any."""
        workers = Workers(group, timeout=self._timeout)
        differing = differing_tensors(workers, tensors)
        broadcast(workers, differing)
        return bool(differing)


def _own_row(rows: Tensor) -> set[int]:
    return next(set(row) for row in rows.tolist() if dist.get_rank() in row)


def _check_model(model: nn.Module) -> None:
    """Raise a ValueError unless a model is sharded, has its weights, and has dense gradients."""
    if not any(isinstance(p, DTensor) for p in model.parameters()):
        raise ValueError(
            f"{type(model).__name__} has no sharded parameter: call fully_shard on it first, or train whole models "
            "with strategy='quantized' or register_quantized_hook."
        )
    for name, p in model.named_parameters():
        if p.is_meta:
            raise ValueError(f"{name} is on the meta device: call to_empty() and initialize the weights first.")
        if hasattr(p, "_in_backward_optimizers"):
            raise ValueError(f"{name} would be updated before its all-reduce: step its optimizer after backward().")
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse and module.weight.requires_grad:
            raise ValueError(f"{name} has sparse gradients, which a sharded model cannot average: set sparse=False.")


def _ranks_of(p: Tensor) -> set[int]:
    return set(p.device_mesh.mesh.flatten().tolist()) if isinstance(p, DTensor) else {dist.get_rank()}


def _check_within_worker(model: nn.Module, worker: set[int], replicated: set[Tensor]) -> None:
    """Raise a ValueError if the mesh of a parameter reaches into another worker, unless FSDP2 replicates it there."""
    for name, p in model.named_parameters():
        if p not in replicated and not _ranks_of(p) <= worker:
            raise ValueError(
                f"{name} is distributed over ranks {sorted(_ranks_of(p))}, but this worker has ranks {sorted(worker)}, "
                f'so it has no replicas: shard it over Lightning\'s device_mesh["data_parallel"], or {HYBRID_MESH}.'
            )


def _find_unsharded(model: nn.Module, data_parallel: set[int]) -> set[Tensor]:
    """Return the parameters whose device mesh, if any, lacks the worker's other data-parallel ranks.

    Raises:
        ValueError: if a parameter's mesh has only some of the data-parallel ranks.
    """
    unsharded: set[Tensor] = set()
    for name, p in model.named_parameters():
        ranks = _ranks_of(p)
        if 1 < len(ranks & data_parallel) < len(data_parallel):
            raise ValueError(
                f"{name} is distributed over ranks {sorted(ranks)}, but this worker's data-parallel ranks are "
                f'{sorted(data_parallel)}: give fully_shard their mesh, in Lightning device_mesh["data_parallel"].'
            )
        if not data_parallel <= ranks:
            unsharded.add(p)
    return unsharded
