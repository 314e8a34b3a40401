"""How parameters are sharded over the processes of a worker.

Several processes may hold the same shard, as a tensor-parallel group does of a normalization weight. Each syncs its
replica by itself. The replicas stay bit-identical because a message holds tensors of only one sharding, and its layout
and noise depend on nothing but their shards.
"""

import json
from collections.abc import Hashable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

_SHARD = "local shard"
_PLACEMENTS = "Shard", "_StridedShard", "Replicate", "Partial"
_PLACEMENT_FIELDS = "dim", "split_factor", "reduce_op"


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
    meshes = _meshes_of(optimizer)
    loaded: list[Any] = [t for t in tree_leaves(state) if isinstance(t, Tensor) and hasattr(t, "placements")]
    for t in loaded:
        t._spec.mesh = meshes.get(_describe_mesh(t.device_mesh), t.device_mesh)


def _meshes_of(optimizer: Optimizer) -> dict[str, Any]:
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    return {_describe_mesh(mesh): mesh for mesh in {p.device_mesh for p in parameters if hasattr(p, "placements")}}


def _describe_mesh(mesh: Any) -> str:
    """Return a mesh's names and ranks. torch's ``==`` reads attributes that another version has not pickled."""
    return f"{mesh.mesh_dim_names} {mesh.mesh.tolist()}"


def with_plain_shards(state: Any, optimizer: Optimizer) -> Any:
    """Return an optimizer's state with each ``DTensor`` as its local shard and plain values, which any torch reads."""
    meshes = _meshes_of(optimizer)
    described = {mesh: description for description, mesh in meshes.items()}

    def plain(t: Any) -> Any:
        if not hasattr(t, "placements") or t.device_mesh not in described:
            return t
        placements = [
            (type(each).__name__, {name: getattr(each, name) for name in _PLACEMENT_FIELDS if hasattr(each, name)})
            for each in t.placements
        ]
        if any(name not in _PLACEMENTS for name, _ in placements):
            return t
        layout = {"mesh": described[t.device_mesh], "placements": placements, "shape": [*t.shape], "stride": t.stride()}
        return {_SHARD: t.to_local().detach(), "layout": json.dumps(layout)}

    return tree_map_only(Tensor, plain, state) if meshes else state


def from_plain_shards(state: Any, optimizer: Optimizer) -> Any:
    """Return the state that :func:`with_plain_shards` was given, on the meshes of an optimizer's parameters."""
    meshes = _meshes_of(optimizer)
    if not meshes:
        return state
    from torch.distributed.tensor import DTensor, placement_types  # a slow import, which only sharded models need

    def is_shard(value: Any) -> bool:
        return isinstance(value, dict) and _SHARD in value

    def distributed(value: Any) -> Any:
        if not is_shard(value):
            return value
        layout, shard = json.loads(value["layout"]), value[_SHARD]
        kinds = {name: getattr(placement_types, name) for name in _PLACEMENTS}
        placements = [kinds[name](**fields) for name, fields in layout["placements"]]
        shape, stride = torch.Size(layout["shape"]), tuple(layout["stride"])
        x = DTensor.from_local(shard, meshes[layout["mesh"]], placements, shape=shape, stride=stride)
        return x.to(shard.device)  # from_local() has moved it to the mesh's device

    return tree_map(distributed, state, is_leaf=is_shard)
