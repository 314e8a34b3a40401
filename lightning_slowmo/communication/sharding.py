"""How parameters are sharded over the processes of a worker.

Several processes may hold the same shard, as a tensor-parallel group does of a normalization weight. Each syncs its
replica by itself. The replicas stay bit-identical because a message holds tensors of only one sharding, and its layout
and noise depend on nothing but their shards.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves


def sharding_of(p: Any) -> Hashable:
    """Return a key that tensors share only if the same processes hold equal shards of them; None for a plain tensor."""
    if not hasattr(p, "placements"):
        return None
    return p.device_mesh, tuple(placement.is_replicate() for placement in p.placements)


def is_sharded(parameters: Iterable[Tensor]) -> bool:
    """Return whether any of the parameters is a ``DTensor``."""
    return any(hasattr(p, "placements") for p in parameters)


def by_sharding(parameters: Iterable[Tensor]) -> list[list[Tensor]]:
    """Group parameters by :func:`sharding_of`."""
    groups: dict[Hashable, list[Tensor]] = {}
    for p in parameters:
        groups.setdefault(sharding_of(p), []).append(p)
    return list(groups.values())


def shard_index(p: Any) -> int:
    """Return which of a tensor's shards this process holds. Replicas have the same index, and a plain tensor has 0."""
    index = 0
    for dim, placement in enumerate(getattr(p, "placements", ())):
        if not placement.is_replicate():
            index = index * p.device_mesh.size(dim) + p.device_mesh.get_coordinate()[dim]
    return index


def bind_to_live_meshes(state: Any, optimizer: Optimizer) -> None:
    """Give the unpickled ``DTensor``s of an optimizer's state the device meshes of its parameters, in place.

    A pickled mesh knows its process groups by name. torch numbers them in the order of their creation, so in another
    run a name may belong to other ranks, or to none. Call this before any operation on the tensors: the two meshes
    compare equal, so torch's caches could hand the stale one to the results of other operations.
    """
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    meshes = {p.device_mesh for p in parameters if hasattr(p, "placements")}
    loaded: list[Any] = [t for t in tree_leaves(state) if isinstance(t, Tensor) and hasattr(t, "placements")]
    for t in loaded:  # the meshes are compared one by one, because a pickled one keeps the hash of another process
        t._spec.mesh = next((mesh for mesh in meshes if mesh == t.device_mesh), t.device_mesh)
