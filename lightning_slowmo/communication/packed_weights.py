"""Quantized weights, such as those of bitsandbytes and torchao, are compared and sent as they are stored."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.layout import local_shard


def _inner_tensors(t: Any, name: str = "") -> dict[str, Tensor]:
    """Return the plain tensors that a tensor subclass wraps, by their path; for a plain tensor, itself."""
    if not hasattr(t, "__tensor_flatten__"):
        return {name: t}
    found: dict[str, Tensor] = {}
    for attribute in t.__tensor_flatten__()[0]:
        if isinstance(inner := getattr(t, attribute), Tensor):
            found |= _inner_tensors(inner, f"{name}.{attribute}")
    return found


def stored_parts(t: Tensor) -> list[Tensor]:
    """Return views of the memory that holds a tensor in this process, such as its 4-bit codes and their scales."""
    return [local_tensor(x) for x in _inner_tensors(t).values()]


def readable_parts(t: Tensor) -> list[Tensor]:
    """Return dense, real tensors that determine a tensor's values. Only those of an unusual tensor are copies."""
    if t.layout is not torch.strided:
        entries = t.detach().to_sparse_coo().coalesce()
        return [entries.indices(), *stored_parts(entries.values())]
    if t.is_quantized:
        return [t.dequantize()]
    return stored_parts(resolved(t))


def resolved(t: Tensor) -> Tensor:
    """Return a tensor whose memory holds the values: a copy of one that torch only marks as conjugated or negated."""
    return t.resolve_conj().resolve_neg() if t.is_conj() or t.is_neg() else t


def is_quantized(t: Tensor) -> bool:
    """Return whether a tensor is stored as integers or in 8 bits, for which torch lacks most arithmetic."""
    return any(x.itemsize == 1 or not x.is_floating_point() for x in stored_parts(t))


def as_stored(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Replace each frozen, quantized tensor subclass by the plain tensors inside it. Sharded tensors stay."""
    found: dict[str, Tensor] = {}
    for name, t in tensors.items():
        if hasattr(t, "__tensor_flatten__") and not t.requires_grad and local_shard(t) is t and is_quantized(t):
            found |= _inner_tensors(t, name)
        else:
            found[name] = t
    return found
