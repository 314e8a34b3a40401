"""Finds the workers of a sharded model, and takes over FSDP2's all-reduce if the model's own mesh has them.

A model is sharded in one of two ways. Over torch's two-dimensional mesh, FSDP2 knows of the replicas, and only its
all-reduce is replaced. Over the mesh of one worker, FSDP2 has no all-reduce, and the caller names the workers.
"""

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

HYBRID_MESH = (
    "give fully_shard a mesh of the shape (nodes, processes per node), which is DistributedConfig(dp_replicate_size="
    "nodes, fsdp_size=processes) in transformers and ParallelismConfig(dp_replicate_size=nodes, dp_shard_size="
    "processes) in Accelerate"
)


class LeftToTheHook:
    """Stands in for FSDP2's all-reduce, and sends nothing. The hook takes a mean later, so a sum is scaled to match."""

    def __call__(self, tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> None:
        """Scale a sum, and leave a mean as it is."""
        if op == dist.ReduceOp.SUM:
            tensor.mul_(group.size())


def is_sharded(model: nn.Module) -> bool:
    """Return whether FSDP2 or tensor parallelism has distributed a part of a model."""
    has_fsdp = any(isinstance(module, FSDPModule) for module in model.modules())
    return has_fsdp or any(isinstance(p, DTensor) for p in model.parameters())


def fsdp_groups(module: nn.Module) -> list[Any]:
    """Return the ``FSDPParamGroup`` objects of a ``fully_shard`` module, without its children's; none of any other."""
    if not isinstance(module, FSDPModule):
        return []
    state: Any = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def _replicas_of(group: Any) -> tuple[int, ...] | None:
    """Return the ranks between which FSDP2 all-reduces a parameter group; None if its mesh has no replicas."""
    process_group = getattr(group.mesh_info, "replicate_process_group", None)
    return None if process_group is None else tuple(sorted(dist.get_process_group_ranks(process_group)))


def replicated_modules(model: nn.Module) -> list[Any]:
    """Return the ``fully_shard`` modules whose gradients FSDP2 would all-reduce between replicas."""
    return [module for module in model.modules() if any(map(_replicas_of, fsdp_groups(module)))]


def fsdp_parameters(modules: Iterable[nn.Module]) -> set[Tensor]:
    """Return the parameters that these modules' own FSDP2 groups manage, as the layers have them now.

    FSDP2's own references are stale until the first forward pass if a library has assigned the loaded weights.
    """
    places = (p._module_info for module in modules for group in fsdp_groups(module) for p in group.fsdp_params)
    return {getattr(place.module, place.param_name) for place in places}


def find_ranks(model: nn.Module, mesh: DeviceMesh | None) -> Tensor:
    """Collective: return all ranks, in the shape (workers, data-parallel ranks, tensor-parallel ranks).

    Without a mesh, the last dimension has the size 1: the ranks of a worker then need not be told apart.

    Raises:
        ValueError: if neither the mesh nor the model has the workers, or the two disagree.
    """
    name, world = type(model).__name__, dist.get_world_size()
    replicas = {_replicas_of(group) for module in replicated_modules(model) for group in fsdp_groups(module)} - {None}
    if mesh is not None:
        if not isinstance(mesh, DeviceMesh) or mesh.ndim not in (2, 3) or mesh.size() != world:
            raise ValueError(
                "mesh must have all processes, in the shape (workers, shards) or (workers, shards, tensor-parallel "
                f"size), got {mesh}."
            )
        ranks = mesh.mesh.reshape(mesh.size(0), mesh.size(1), -1)
    elif not replicas:
        raise ValueError(
            f"{name} is not sharded over a mesh with replicas, so it has no all-reduce to quantize: {HYBRID_MESH}. If "
            "it is sharded within each node already, call register_quantized_fsdp_hook(model, mesh) with that mesh."
        )
    else:
        columns: list[Any] = [None] * world
        dist.all_gather_object(columns, min(filter(None, replicas)))
        ranks = torch.tensor(sorted(set(columns)), device="cpu").T[..., None]
    own = next(tuple(sorted(column)) for column in ranks.flatten(1).T.tolist() if dist.get_rank() in column)
    if others := replicas - {own}:
        raise ValueError(
            f"FSDP2 replicates a part of {name} over ranks {others.pop()}, but the workers' replicas are on ranks "
            f"{own}: give all fully_shard calls, and the hook, a mesh with the same first dimension."
        )
    return ranks


def check_custom_all_reduce(modules: Iterable[Any]) -> None:
    """Raise a ValueError unless FSDP2 lets the all-reduce of these modules be replaced."""
    for module in modules:
        if len(fsdp_groups(module)) > 1:
            raise ValueError(
                f"FSDP2 cannot replace the all-reduce of {type(module).__name__}, whose shard_placement_fn returns "
                "several meshes: call fully_shard once for the layers of each mesh."
            )


def check_divide_factors(modules: Iterable[nn.Module]) -> None:
    """Raise a ValueError if a module that is sharded over one worker's mesh has a gradient divide factor.

    FSDP2 defines the factor as the divisor of the sum over all ranks, but here it sees only those of one worker.
    """
    for module in modules:
        if any(group.gradient_divide_factor is not None for group in fsdp_groups(module)):
            raise ValueError(
                f"{type(module).__name__} has a gradient divide factor, which FSDP2 would apply to the sum of one node "
                "alone: remove set_gradient_divide_factor and scale the loss instead, or shard the model over a mesh "
                "of the shape (nodes, processes per node)."
            )
