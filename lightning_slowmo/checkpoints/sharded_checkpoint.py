"""The optimizers' state and the slow state of a sharded model, in a form that any device mesh can load.

As with whole models, the checkpoint has the optimizers of worker 0, and the slow state that is replicated on all
workers. The optimizers have the format of Lightning's ``ModelParallelStrategy``, so each resumes the other's runs.

With another number of workers or shards, or from ``SlowMoStrategy``, training resumes from the averaged model with that
state, and error-feedback residuals start at zero.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from lightning_slowmo.checkpoints.checkpoint import KEY
from lightning_slowmo.checkpoints.sharded_folder import allocate_whole, nested_dicts, read_folder, write_folder
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.engine.migrations.states import without_wrappers
from lightning_slowmo.engine.tensors.state import parameter_names
from lightning_slowmo.runtime.packed_state import is_packed, unpacked
from lightning_slowmo.runtime.tensor_names import by_name, listed

SLOW_STATE = "slow_state"
"""The key of the slow state's tensors in a folder: by the runtime's index, and then by the parameter's name."""


class ShardedCheckpoint:
    """Converts between this process's shards and the content of a checkpoint.

    Args:
        module: the model.
        optimizers: its optimizers.
        writers: the process group of worker 0, which alone writes.
    """

    def __init__(self, module: Module, optimizers: Sequence[Optimizer], writers: Any) -> None:
        self.optimizers, self.writers, self.writes = optimizers, writers, dist.get_rank(writers) >= 0
        self.names = {p: name for name, p in by_name(module.named_parameters()).items()}
        self.names |= parameter_names(module, optimizers)
        self.parameters = {name: p for p, name in self.names.items()}
        self.positions = {p: position for position, p in enumerate(self.names)}

    # Saving -----------------------------------------------------------------------------------------------------------

    def optimizer_state(self, optimizer: Optimizer, single_file: bool) -> dict[str, Any]:
        """Collective: return an optimizer's shards by name, or for a single file its whole tensors by position."""
        state, new_keys = optimizer.state_dict(), self.positions if single_file else self.names
        keys: dict[int, Any] = {}
        for saved, group in zip(state["param_groups"], optimizer.param_groups, strict=True):
            keys |= {index: new_keys[p] for index, p in zip(saved["params"], group["params"], strict=True)}
            saved["params"] = [keys[index] for index in saved["params"]]
        state["state"] = {keys.get(index, index): entries for index, entries in state["state"].items()}
        if not single_file:
            return state
        for p, position in self.positions.items():
            if self.writes and position in state["state"]:
                state["state"][position] = tree_map_only(DTensor, partial(_gatherable, p), state["state"][position])
        return self._gathered(state)

    def gather_slow_state(self, checkpoint: Mapping[str, Any]) -> None:
        """Collective: replace the shards of a checkpoint's slow state by whole tensors on rank 0, for a single file."""
        for runtime in _runtime_states(checkpoint):
            runtime["state"] = self._gathered(self._as_dtensors(runtime["state"]))

    def save_folder(self, checkpoint: Mapping[str, Any], path: Path) -> None:
        """Collective: write a checkpoint as a folder. This takes the slow state's tensors out of ``checkpoint``."""
        rest = dict(checkpoint)
        sharded = {"state_dict": rest.pop("state_dict"), SLOW_STATE: {}}
        for index, state in enumerate(rest.pop("optimizer_states", ())):
            sharded[f"optimizer_{index}"] = state
        for index, runtime in enumerate(_runtime_states(checkpoint)):
            sharded[SLOW_STATE][str(index)], runtime["state"] = self._as_dtensors(runtime["state"]), {}
        write_folder(path, sharded, rest, self.writers)

    def _as_dtensors(self, state: dict[str, Any]) -> dict[str, Any]:
        """Collective: return a runtime's state with ``DTensor`` for local shards, and the same keys on all writers.

        A shard lacks an entry if it is empty, or if none of its rows has taken an outer step yet. It then saves zeros.
        """
        if not self.writes:
            return {}
        flat, paths = nested_dicts().flatten_state_dict(state)
        own = {}
        for key, value in flat.items():
            p = self.parameters[str(paths[key][0])]
            if isinstance(p, DTensor) and isinstance(value, Tensor) and value.shape[: p.dim()] == local_shard(p).shape:
                own[key] = paths[key], value.shape[p.dim() :], value.dtype  # a complex number is a pair of real ones
        rows: list[Any] = [None] * dist.get_world_size(self.writers)
        dist.all_gather_object(rows, own, self.writers)
        described = {key: description for row in rows for key, description in row.items()}
        for key, (path, pair, dtype) in described.items():
            p = self.parameters[path[0]]
            shard = flat[key] if key in flat else torch.zeros(local_shard(p).shape + pair, dtype=dtype)
            flat[key], paths[key] = _from_shard(p, shard), path
        return nested_dicts().unflatten_state_dict({key: flat[key] for key in (*described, *flat)}, paths)

    def _gathered(self, state: dict[str, Any]) -> dict[str, Any]:
        """Collective: return a state with whole tensors on rank 0's CPU. They are gathered one at a time."""

        def gather(x: DTensor) -> Tensor | None:
            whole = x.to(x.device_mesh.device_type).full_tensor()  # type: ignore[attr-defined]
            return whole.cpu() if dist.get_rank() == 0 else None

        return tree_map_only(DTensor, gather, state) if self.writes else {}

    # Loading ----------------------------------------------------------------------------------------------------------

    def load(
        self, checkpoint: Mapping[str, Any], folder: Path | None, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Return a checkpoint with this process's shards of the optimizers' state and of the slow state.

        Args:
            checkpoint: what Lightning has read: a single file, or a folder's ``meta.pt``.
            folder: the folder; None for a single file.
            weights_only: as for ``torch.load``.
        """
        loaded = dict(checkpoint)
        if folder:
            keys = [f"optimizer_{index}" for index in range(len(self.optimizers))]
            loaded |= read_folder(folder, [*keys, SLOW_STATE], self._allocate, weights_only)
            loaded["optimizer_states"] = [loaded.pop(key) for key in keys if key in loaded]
        runtimes = [*_runtime_states(loaded)]
        for index, runtime in enumerate(runtimes):
            saved = loaded.get(SLOW_STATE, {}).get(str(index)) or without_wrappers(runtime["state"])
            sharded = {name: _sharded(self.parameters.get(name), entries) for name, entries in saved.items()}
            runtime["state"] = tree_map_only(DTensor, local_shard, sharded)
        pairs = zip(self.optimizers, loaded["optimizer_states"], strict=False)
        return loaded | {"optimizer_states": [self._for_optimizer(*pair, in_order=bool(runtimes)) for pair in pairs]}

    def _allocate(self, keys: tuple[Any, ...], saved: Tensor) -> Tensor:
        """Return the CPU tensor into which a saved one is read. The third key of a parameter's state is its name."""
        p = self.parameters.get(keys[2]) if keys[2:] else None
        if isinstance(p, DTensor) and saved.dim() and saved.shape[: p.dim()] == p.shape:
            return _from_shard(p, torch.empty(local_shard(p).shape + saved.shape[p.dim() :], dtype=saved.dtype))
        return allocate_whole(keys, saved)

    def _for_optimizer(self, optimizer: Optimizer, saved: Mapping[str, Any], in_order: bool) -> dict[str, Any]:
        """Return the argument of an optimizer's ``load_state_dict``.

        Args:
            optimizer: the optimizer.
            saved: its state, with the parameters' names or numbers as keys.
            in_order: whether the saved groups are known to list the parameters in the optimizer's order. Lightning
                sorts them by their position in the model.
        """
        groups, state = [dict(group) for group in saved["param_groups"]], dict(saved.get("state", {}))
        for group, live in zip(groups, optimizer.param_groups, strict=False):
            names, positions = ([keys[p] for p in live["params"]] for keys in (self.names, self.positions))
            if set(group["params"]) == set(names):
                group["params"] = names
            elif set(group["params"]) == set(positions) and not in_order:
                group["params"] = positions
            for key, p in zip(group["params"], live["params"], strict=False):
                if key in state:
                    state[key] = _sharded(p, state[key])
        return {**saved, "state": state, "param_groups": groups}


def load_whole_weights(module: Module, weights: Mapping[str, Any], strict: bool) -> None:
    """Load this process's shards of a single file's weights, without communication.

    Lightning would broadcast them over the slow links, and miss those of modules that recompute their activations.
    """
    live, weights = get_model_state_dict(module), by_name(weights.items())
    if strict and (missing := [name for name in live if name not in weights]):
        raise KeyError(f"The checkpoint lacks {listed(missing)}. To load it anyway, set strict_loading = False.")
    shards = {name: _sharded(own, weights[name]) for name, own in live.items() if name in weights}
    set_model_state_dict(module, shards, options=StateDictOptions(strict=False))


def _runtime_states(checkpoint: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the saved state of each runtime, followed by that of its base."""
    for runtime in checkpoint.get(KEY, {}).get("state", {}).get("units", ()):
        while runtime:
            yield runtime
            runtime = runtime.get("base")


def _from_shard(p: Any, shard: Tensor) -> Tensor:
    """Return the ``DTensor`` that is sharded like a parameter, and has this local shard."""
    whole = torch.empty(p.shape + shard.shape[p.dim() :], device="meta")
    x = DTensor.from_local(shard, p.device_mesh, p.placements, shape=whole.shape, stride=whole.stride())
    return x.to(shard.device)  # from_local() has moved it to the mesh's device


def _gatherable(p: Tensor, x: DTensor) -> Tensor:
    """Return a parameter's state with a plain shard: a packed one cannot be padded, or joined with a plain one."""
    if not is_packed(x) or x.device_mesh.size() == 1:
        return x
    shard = unpacked(x).to(p.dtype)
    return DTensor.from_local(shard, x.device_mesh, x.placements, shape=x.shape, stride=x.stride()).to("cpu")


def _sharded(p: Any, entries: Any) -> Any:
    """Return the state of a parameter with its whole tensors distributed over the parameter's device mesh."""
    if not isinstance(p, DTensor):
        return entries
    if isinstance(entries, dict):
        return {key: value if key == "step" else _sharded(p, value) for key, value in entries.items()}
    return tree_map_only(Tensor, partial(_distribute, p), entries)


def _distribute(p: DTensor, x: Tensor) -> Tensor:
    """Shard a tensor of a parameter's shape, and replicate others, such as Adafactor's."""
    if isinstance(x, DTensor) or x.dim() < p.dim():
        return x
    placements = p.placements if x.shape[: p.dim()] == p.shape else [Replicate()] * p.device_mesh.ndim
    return distribute_tensor(unpacked(x), p.device_mesh, placements, src_data_rank=None).to("cpu", copy=True)
