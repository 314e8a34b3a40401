"""What a worker takes over from another one: the training's common state, and what belongs to it."""

from __future__ import annotations

import io
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.elastic.state_transfer import State
from lightning_slowmo.engine.state import parameter_order, shared_tensors

if TYPE_CHECKING:
    from lightning_slowmo.elastic.engine import ElasticEngine

NUMPY: list[Any] = [np.ndarray, np.dtype, np.float64(0).__reduce__()[0], np.zeros(1).__reduce__()[0]]
NUMPY += {type(np.dtype(code)) for code in "?bBhHiIlLqQefd"}
"""What state may have in it beside tensors and plain numbers."""


def to_bytes(content: Any) -> bytes:
    """Put plain objects and tensors into a message."""
    file = io.BytesIO()
    torch.save(content, file)
    return file.getvalue()


def from_bytes(message: bytes) -> Any:
    """Read such a message; nothing in it can run code."""
    with torch.serialization.safe_globals(NUMPY):
        return torch.load(io.BytesIO(message), "cpu", weights_only=True)


@torch.no_grad()
def pack(engine: ElasticEngine) -> State:
    """Copy what another worker needs to go on from the last sync."""
    runtime, tensors = engine.runtime, list[Tensor]()
    frozen = {id(p) for p in engine.module.parameters() if not p.requires_grad}  # which nobody changes

    def put(t: Tensor) -> Tensor:
        if hasattr(t, "_local_tensor"):  # a shard stays what it is
            return t
        tensors.append(t.detach() if id(t) in frozen else t.detach().to("cpu", copy=True))
        return torch.tensor(len(tensors) - 1)

    carried = []
    for each in engine.workers.state:
        try:
            carried.append(to_bytes(each.state_dict()))
        except Exception as error:  # which says more to the worker that needs it
            carried.append(f"{type(error).__name__}: {error}".encode())
    content = {
        "engine": engine._state(common=True),
        "module": {
            name: local_tensor(t) if hasattr(t, "_local_tensor") else t
            for name, t in shared_tensors(engine.module).items()
        },
        "optimizer": runtime.optimizer.state_dict(),
        "order": order(engine),
        "ahead": engine.schedules.target_offsets(),
        "parent": engine.parent,
        "disturbed": runtime.externally_modified,
    }
    return State(to_bytes([tree_map_only(Tensor, put, content), carried]), tensors)


def unpack(state: State) -> dict[str, Any]:
    """Return what another worker has packed."""

    def take(t: Tensor) -> Tensor:
        return t if hasattr(t, "_local_tensor") else state.tensors[int(t)]

    content, carried = from_bytes(state.message)
    return tree_map_only(Tensor, take, content) | {"carried": carried}


@torch.no_grad()
def take_over(engine: ElasticEngine, content: dict[str, Any]) -> None:
    """Take over the state of another worker.

    Raises:
        SyncError: if an object in ``Elastic(state=...)`` has something in it that cannot be sent; names the object.
    """
    runtime, tensors = engine.runtime, shared_tensors(engine.module)
    for each, message in zip(engine.workers.state, content["carried"], strict=True):
        try:
            each.load_state_dict(from_bytes(message))
        except Exception as error:
            raise SyncError(
                f"This worker cannot take over the state of {type(each).__name__}, which Elastic(state=...) names. Let "
                "its state_dict() return numbers, strings, tensors, and lists and dictionaries of these; or allow its "
                f"classes on all workers: torch.serialization.add_safe_globals([...]). ({str(error)[:300]})"
            ) from error
    runtime.state.clear()
    engine.load_state(content["engine"])
    for name, value in content["module"].items():
        local_tensor(tensors[name]).copy_(value)
    optimizer, names = content["optimizer"], order(engine)
    if content["order"] != names:  # the other one has frozen or added layers, which this one may do later
        own, groups = runtime.optimizer.state_dict()["param_groups"], optimizer["param_groups"]
        pairs: Any = zip_longest(own, groups[: len(own)], fillvalue={})
        optimizer["param_groups"] = [group | theirs | {"params": group["params"]} for group, theirs in pairs]
        known = {name: optimizer["state"].get(place) for place, name in enumerate(content["order"])}
        optimizer["state"] = {place: known[name] for place, name in enumerate(names) if known.get(name)}
    runtime.optimizer.load_state_dict(optimizer)


def order(engine: ElasticEngine) -> list[str]:
    """The names of what the optimizer holds, in the order of its state."""
    return [name for group in parameter_order(engine.module, [engine.runtime.optimizer])[0] for name in group]
