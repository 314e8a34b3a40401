"""Finds the copies of the weights that the user's objects keep, such as a callback's exponential moving average.

Under DDP such a copy is the same on all ranks. It is linear in the weights, so the mean of the workers' copies is the
copy that the averaged model would have given.

A copy is a module, a dictionary or a list whose tensors all have the shapes of the model's, and which covers more than
half of what an optimizer trains. A single tensor of such a shape is not one: it may be a rank's own data. Nor are
tensors that do not correlate with the weights, such as recorded gradients or masks.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import Any

import torch
from torch import Size, Tensor
from torch.nn import Module, Parameter

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.engine.replica import Replica

DEPTH, BREADTH = 4, 64
"""How deep attributes and containers are searched, and the length of the longest list that may hold several copies."""

FRAMEWORKS = {"lightning", "lightning_fabric", "pytorch_lightning", "lightning_slowmo", "torch", "transformers"}
"""The packages whose objects, such as a Trainer or an optimizer, are not searched."""

SAMPLE, LEAST_COSINE = 4096, 0.1
"""The elements of each tensor that are compared with the weights, and the correlation from which they are a copy."""

_OF_EVERY_MODULE = vars(Module()).keys()


def moving_averages(replica: Replica, owners: Iterable[Any]) -> dict[str, list[Tensor]]:
    """Return the tensors of the copies that some objects keep, by a path that is the same on all ranks."""
    found = defaultdict[str, list[Tensor]](list)
    for owner in owners:
        for path, tensors in _collections(type(owner).__name__, _attributes(owner), DEPTH):
            if copy := _as_copy(replica, tensors):
                found[path] += copy
    return found


def resembles_weights(replica: Replica, copy: Iterable[Tensor]) -> bool:
    """Return whether tensors in any order correlate with the weights; True if their shards cannot be compared."""
    ours, theirs = _sums_by_shape(replica.parameters()), _sums_by_shape(copy)
    if not (shapes := [shape for shape in theirs if shape in ours]):
        return True
    first, second = (torch.cat([sums[shape] for shape in shapes]) for sums in (ours, theirs))
    return bool(torch.cosine_similarity(first, second, dim=0) > LEAST_COSINE)


def _sums_by_shape(tensors: Iterable[Tensor]) -> dict[Size, Tensor]:
    sums: dict[Size, Tensor] = {}
    for t in (local_tensor(t.detach()) for t in tensors if t.is_floating_point()):
        sums[t.shape] = sums.get(t.shape, 0) + t.flatten()[:SAMPLE].float()
    return {shape: total.cpu() for shape, total in sums.items()}


def _attributes(owner: Any) -> Mapping[Any, Any]:
    attributes = owner if isinstance(owner, Mapping) else getattr(owner, "__dict__", {})
    return {name: value for name, value in attributes.items() if name not in _OF_EVERY_MODULE}


def _collections(path: str, value: Any, depth: int) -> Iterator[tuple[str, list[Any]]]:
    """Yield the content of each module and container within a value that may hold tensors."""
    if isinstance(value, Module):
        yield path, [*value.parameters(), *value.buffers()]
    elif isinstance(value, dict | list | tuple):
        values = value.values() if isinstance(value, dict) else value
        if isinstance(next(iter(values), None), Tensor):
            yield path, [*values]
        if depth and (depth == DEPTH or len(value) <= BREADTH):
            for key, entry in value.items() if isinstance(value, dict) else enumerate(value):
                yield from _collections(f"{path}.{key}" if isinstance(key, str | int) else path, entry, depth - 1)
    elif not isinstance(value, Tensor | type | ModuleType) and _package(value) not in FRAMEWORKS:
        yield from _collections(path, vars(value), depth) if hasattr(value, "__dict__") else ()


def _package(value: Any) -> str:
    return type(value).__module__.partition(".")[0]


def _as_copy(replica: Replica, values: list[Any]) -> list[Tensor]:
    """Return the tensors to average if some values are a copy of the weights, and else none."""
    floats = [t for t in values if isinstance(t, Tensor) and t.is_floating_point()]
    if not (shapes := _shapes(floats)):
        return []
    named = *replica.module.named_parameters(remove_duplicate=False), *replica.module.named_buffers()
    model = [t for _, t in named]  # a state dict has tied weights twice
    trained = (_shapes(runtime.trained_parameters()) for runtime in replica.runtimes)
    if shapes - _shapes(model) or all(2 * _numel(shapes & t) <= _numel(t) for t in trained):
        return []
    own, local = set(model), {t.shape for t in replica.local_tensors().values() if isinstance(t, Parameter)}
    return [t for t in floats if t not in own and t.shape not in local and not t.is_inference()]


def _shapes(tensors: Iterable[Tensor]) -> Counter[Size]:
    return Counter(t.shape for t in tensors if t.dim())


def _numel(shapes: Counter[Size]) -> int:
    return sum(shape.numel() for shape in shapes.elements())
