"""The state that a joining worker loads from a peer: model, optimizers, slow state, and the user's objects."""

import io
from collections.abc import Callable, Mapping, Sequence
from itertools import zip_longest
from pickle import UnpicklingError
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Parameter
from torch.serialization import get_safe_globals, get_unsafe_globals_in_checkpoint
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.packed_weights import as_stored
from lightning_slowmo.communication.sharding import bind_to_live_meshes
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.elastic.state_transfer import State
from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import parameter_names, parameter_order
from lightning_slowmo.runtime.model_tensors import shared_tensors
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.packed_state import copied, is_packed, unpacked

NUMPY: list[Any] = [np.ndarray, np.dtype, np.float64(0).__reduce__()[0], np.zeros(1).__reduce__()[0]]
NUMPY += {type(np.dtype(code)) for code in "?bBhHiIlLqQefd"}
"""The types that transferred state may contain besides tensors and built-in types."""


def to_bytes(content: Any) -> bytes:
    """Serialize plain objects and tensors."""
    file = io.BytesIO()
    torch.save(content, file)
    return file.getvalue()


def from_bytes(message: bytes) -> Any:
    """Deserialize the result of :func:`to_bytes` without executing code."""
    with torch.serialization.safe_globals(NUMPY):
        return torch.load(io.BytesIO(message), "cpu", weights_only=True)


def named_tensors(replica: Replica) -> dict[str, Tensor]:
    """Return the module's shared tensors and the parameters that only an optimizer holds, in a canonical order."""
    optimized = parameter_names(replica.module, replica.optimizers).items()
    others = {name: p for p, name in optimized if p.numel() and not hasattr(p, "_ddp_ignored")}
    return shared_tensors(replica.module) | as_stored(others)


def named_parameters(replica: Replica) -> dict[str, Tensor]:
    """Return the tensors among :func:`named_tensors` that are or may become trained."""
    optimized = parameter_names(replica.module, replica.optimizers)
    return {name: t for name, t in named_tensors(replica).items() if isinstance(t, Parameter) or t in optimized}


class LastAverage(AveragedModel):
    """The averaged model of elastic workers: each tensor as its last sync left it. Loading it needs no peer.

    Attributes:
        latest: a CPU copy of each tensor's last average.
    """

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self.latest: dict[Tensor, Tensor] = {}

    def record(self, tensors: Sequence[Tensor]) -> None:
        """Copy tensors that a sync has just averaged."""
        self.latest |= {t: local_tensor(t).to("cpu", copy=True) for t in tensors}

    def _load_average(self, averages: Sequence[Callable[[], None]] | None) -> None:
        latest = {} if averages is None else self.latest
        self._save_local_values(latest)
        for t, average in latest.items():
            local_tensor(t).copy_(average)

    def local_updates(self) -> dict[Tensor, Tensor]:
        """Return each parameter's change since its period started; nothing if the algorithm does not define that."""
        if not all(isinstance(runtime, OuterLoop) and not runtime.base for runtime in self.replica.runtimes):
            return {}
        return {p: local_tensor(p) - start for p in self.replica.parameters() if (start := self._start(p)) is not None}

    def reapply(self, updates: Mapping[Tensor, Tensor]) -> None:
        """Add the result of :meth:`local_updates` to the values from which the current period starts."""
        for p, update in updates.items():
            if (start := self._start(p)) is not None:
                torch.add(start, update, out=local_tensor(p))

    def _start(self, p: Tensor) -> Tensor | None:
        """Return a parameter's global value, or its last average if there is no outer optimizer."""
        anchors = (
            runtime.state[p]["anchor"] for runtime in self.replica.runtimes if "anchor" in runtime.state.get(p, ())
        )
        start = next(anchors, self.latest.get(p))
        return None if start is None else start.to(local_tensor(p))


def _frozen(replica: Replica) -> set[int]:
    """Return ``id()`` of the model's parameters that neither a step nor a sync changes."""
    synced, named = set(replica.parameters()), replica.module.named_parameters()
    return set(map(id, as_stored({name: p for name, p in named if not p.requires_grad and p not in synced}).values()))


@torch.no_grad()
def pack(model: LastAverage, objects: Sequence[Any], extra: Mapping[str, Any]) -> State:
    """Copy what a joining worker needs to continue from the last sync."""
    replica, tensors = model.replica, list[Tensor]()
    constant = _frozen(replica).union(map(id, model.latest.values()))
    optimizers = tree_map_only(Tensor, _loadable, [optimizer.state_dict() for optimizer in replica.optimizers])
    packed = {id(leaf) for leaf in tree_leaves(optimizers) if is_packed(leaf)}

    def put(t: Tensor) -> Tensor:
        if hasattr(t, "_local_tensor") or id(t) in packed:  # serialized with its placement, or with its class
            return t
        tensors.append(t.detach() if id(t) in constant else t.detach().to("cpu", copy=True))
        return torch.tensor(len(tensors) - 1)

    serialized = []
    for each in objects:
        try:
            serialized.append(to_bytes(each.state_dict()))
        except Exception as error:  # reported by the joining worker, so that this one keeps training
            serialized.append(f"{type(error).__name__}: {error}".encode())
    named = named_tensors(replica)
    content = {
        "runtimes": replica.state_dict(replicated=True),
        "tensors": {name: getattr(t, "_local_tensor", t) for name, t in named.items()},
        "latest": {name: model.latest[t] for name, t in named.items() if t in model.latest},  # mostly deduplicated
        "optimizers": optimizers,
        "order": parameter_order(replica.module, replica.optimizers),
        **extra,
    }
    return State(to_bytes([tree_map_only(Tensor, put, content), serialized]), tensors)


@torch.no_grad()
def _loadable(t: Tensor) -> Tensor:
    """Return the plain values of a packed tensor whose class a peer may not unpickle, and any other tensor as it is."""
    is_unknown = is_packed(t) and not hasattr(t, "_local_tensor") and type(t) not in get_safe_globals()
    return unpacked(t) if is_unknown else t


def restore(model: LastAverage, objects: Sequence[Any], state: State) -> dict[str, Any]:
    """Load the result of a peer's :func:`pack`, and return its content.

    Raises:
        SyncError: if the state of an optimizer, or of an object in ``Elastic(state=...)``, could not be transferred.
    """
    try:
        replica, (content, serialized) = model.replica, from_bytes(state.message)
    except UnpicklingError as error:
        raise SyncError(
            "This worker cannot load its peer's state, which contains "
            f"{', '.join(get_unsafe_globals_in_checkpoint(io.BytesIO(state.message)))}. Allow that on all workers: "
            "torch.serialization.add_safe_globals([...])."
        ) from error
    for each, message in zip(objects, serialized, strict=True):
        try:
            each.load_state_dict(from_bytes(message))
        except Exception as error:
            raise SyncError(
                f"This worker cannot load the state of {type(each).__name__}, which Elastic(state=...) names. Let its "
                "state_dict() return numbers, strings, tensors, and lists and dictionaries of these; or allow its "
                f"classes on all workers: torch.serialization.add_safe_globals([...]). ({str(error)[:300]})"
            ) from error
    named = named_tensors(replica)
    # Tensors that this worker already had were not transferred, and are its live ones: copy those that may change.
    live = set(map(id, named.values())) - _frozen(replica)
    received = [t.detach().clone() if id(t) in live else t for t in state.tensors]
    content = tree_map_only(Tensor, lambda t: received[int(t)] if type(t) is Tensor else t, content)
    for runtime in replica.all_runtimes():
        runtime.state.clear()
    replica.load_state_dict(content["runtimes"])
    for name, value in content["tensors"].items():
        local_tensor(named[name]).copy_(local_tensor(value))
    model.latest = {named[name]: value.clone() for name, value in content["latest"].items()}
    orders = parameter_order(replica.module, replica.optimizers)
    for index, (runtime, optimizer) in enumerate(zip(replica.runtimes, replica.optimizers, strict=True)):
        bind_to_live_meshes(content["optimizers"][index], optimizer)
        saved = tree_map_only(Tensor, copied, content["optimizers"][index])  # equal tensors arrive as one
        if content["order"][index] != orders[index]:  # the peer has added parameter groups, or this worker has
            local, groups = optimizer.state_dict()["param_groups"], saved["param_groups"]
            pairs: Any = zip_longest(local, groups[: len(local)], fillvalue={})
            saved["param_groups"] = [group | theirs | {"params": group["params"]} for group, theirs in pairs]
            peer_names, names = (sum(order, []) for order in (content["order"][index], orders[index]))  # noqa: RUF017
            by_name = {name: saved["state"].get(position) for position, name in enumerate(peer_names)}
            saved["state"] = {position: by_name[name] for position, name in enumerate(names) if by_name.get(name)}
        optimizer.load_state_dict(saved)
        runtime.set_synced(runtime.stepped_parameters())
        del runtime.rates[len(runtime.optimizer.param_groups) :]
    return content
