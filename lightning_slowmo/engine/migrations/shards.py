"""Joins the shards of the optimizer's state and of the slow state, which up to 0.8 only each process's file had."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.runtime.packed_state import unpacked

PART = "local part of a sharded tensor"
"""The key of a process's shard in an optimizer's state of format 2."""


def joined_states(
    states: Sequence[Mapping[Any, Any]], parameters: Mapping[Any, Tensor], columns: int
) -> dict[Any, Any]:
    """Return the whole state of each parameter.

    Args:
        states: for each process of a worker, the state of its shards by parameter.
        parameters: the parameters, under the same keys.
        columns: the tensor-parallel size of the saved mesh.
    """
    keys = dict.fromkeys(key for state in states for key in state if key in parameters)
    return {key: _joined([state.get(key) for state in states], parameters[key], columns) for key in keys}


def _joined(values: Sequence[Any], p: Tensor, columns: int) -> Any:
    """Join one entry of all processes. It is None where a shard is empty."""
    first = next((value for value in values if value is not None), None)
    if isinstance(first, dict):
        keys = dict.fromkeys(key for value in values for key in value or ())
        entries = {key: _joined([(value or {}).get(key) for value in values], p, columns) for key in keys}
        return entries.get(PART, entries)
    if not isinstance(first, Tensor) or first.dim() < max(p.dim(), 1):
        return local_shard(first) if isinstance(first, Tensor) else first
    shape = first.shape if isinstance(first, DTensor) else p.shape + first.shape[p.dim() :]
    by_column = [
        [local_shard(unpacked(x)) for x in values[column::columns] if x is not None] for column in range(columns)
    ]
    by_column = [shards for shards in by_column if shards]
    layouts = [[torch.cat(shards) for shards in by_column], [shards[0] for shards in by_column]]  # with FSDP2 or not
    if all(x.equal(shards[0]) for shards in by_column for x in shards):
        layouts.reverse()
    for parts in layouts:
        differing = [dim for dim, size in enumerate(shape) if parts[0].shape[dim] != size]
        if not differing:
            return parts[0]
        if len(differing) == 1 and sum(part.shape[differing[0]] for part in parts) == shape[differing[0]]:
            return torch.cat(parts, differing[0])
    return by_column[0][0]  # not of the parameter's shape, and so not sharded
