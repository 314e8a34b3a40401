"""Finds the parameters that an optimizer trains through master copies, such as float32 copies of bfloat16 weights."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.runtime.packed_state import is_packed

CLOSE = 0.25
"""The largest relative distance of a parameter from its master copy. That of independent weights is about 1.4."""


def master_copies(module: Module, optimizers: Iterable[Optimizer]) -> dict[Tensor, Tensor]:
    """Return the module's parameters that no optimizer holds, each with a copy that one holds outside the module.

    A master copy has the values of one parameter, or of several in a row.
    """
    held = dict.fromkeys(p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"])
    own = dict.fromkeys(module.parameters())
    candidates: dict[Tensor, Tensor] = {p: local_tensor(p) for p in own if p not in held and _may_be_copied(p)}
    found = {}
    for master in held:
        if master in own or not candidates or not _may_be_copied(master):
            continue
        rest = local_tensor(master).flatten()
        while (p := _copied_first(rest, candidates)) is not None:
            found[p] = master
            rest = rest[candidates.pop(p).numel() :]
    return found


def has_plain_values(p: Tensor) -> bool:
    """Return whether a parameter has plain values in this process."""
    if is_lazy(p) or is_packed(p):
        return False
    return p.layout is torch.strided and not p.is_meta and local_tensor(p).numel() > 0


def _may_be_copied(p: Tensor) -> bool:
    return p.requires_grad and has_plain_values(p)


def _copied_first(vector: Tensor, candidates: Mapping[Tensor, Tensor]) -> Tensor | None:
    """Return the parameter with whose values a vector starts. One of the vector's length takes precedence."""
    length = len(vector)
    for p, values in sorted(candidates.items(), key=lambda item: item[1].numel() != length):
        if values.numel() <= length:
            start = vector[: values.numel()].float()
            if torch.dist(start, values.flatten().to(start)) <= CLOSE * start.norm():
                return p
    return None
