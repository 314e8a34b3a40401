"""Reads, writes and copies optimizer state that is *packed*: a tensor subclass that wraps other tensors.

torchao's 8-bit moments are an example. They lack ``clone()`` and most arithmetic, and the result of ``to(copy=True)``
shares their memory. Their values are therefore reached with ``copy_()`` alone, and copies through their inner tensors.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves

from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.communication.layout import local_shard


def is_packed(value: Any) -> bool:
    """Return whether a value is a packed tensor, or a ``DTensor`` with a packed shard."""
    return isinstance(value, Tensor) and hasattr(local_shard(value), "__tensor_flatten__")


def unpacked(t: Tensor) -> Tensor:
    """Return the values of a packed tensor's local shard, in at least float32; any other tensor as it is."""
    if not is_packed(t):
        return t
    shard = local_shard(t)
    return torch.empty(shard.shape, dtype=precise(shard.dtype), device=shard.device).copy_(shard)


@contextmanager
def editing(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield the :func:`unpacked` tensors to be changed in place, and then pack their values again."""
    values = [unpacked(t) for t in tensors]
    yield values
    for t, x in zip(tensors, values, strict=True):
        if x is not t:
            local_shard(t).copy_(x)


def is_editable(t: Tensor) -> bool:
    """Return whether :func:`editing` works, which a packed tensor's class decides. This is tried on a copy."""
    if not is_packed(t):
        return True
    try:
        with editing([copied(t)]):
            return True
    except NotImplementedError, TypeError:  # torch raises the latter if __torch_dispatch__ declines
        return False


def copied(t: Tensor, device: torch.device | str | None = None) -> Tensor:
    """Return a copy of a tensor that shares no memory with it, by default on the same device."""
    if isinstance(t, Parameter) or not is_packed(t):
        return t.detach().clone() if device is None else t.detach().to(device, copy=True)
    packed: Any = t
    names, context = packed.__tensor_flatten__()
    parts = {name: getattr(t, name) for name in names}
    copies = {name: copied(part, device) if isinstance(part, Tensor) else part for name, part in parts.items()}
    return type(packed).__tensor_unflatten__(copies, context, t.shape, t.stride())


def deep_copied[T](state: T) -> T:
    """Return a ``deepcopy`` of a nested state that may contain packed tensors."""
    return deepcopy(state, {id(leaf): copied(leaf) for leaf in tree_leaves(state) if is_packed(leaf)})
