"""Finds the files of a checkpoint in any format, and returns their content in today's."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import gcd
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.nn import Module

from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.communication.buckets import local_tensor, precise
from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.engine.migrations.nested_states import NestedState, listed_order
from lightning_slowmo.engine.migrations.presets import settings_of
from lightning_slowmo.engine.migrations.run import Run
from lightning_slowmo.engine.migrations.shards import PART, joined_states
from lightning_slowmo.engine.migrations.states import without_wrappers
from lightning_slowmo.runtime.model_tensors import shared_tensors
from lightning_slowmo.runtime.settings import resumed
from lightning_slowmo.runtime.tensor_names import by_name

KEY, FORMAT = "slowmo", 9
"""The key of the shared state in Lightning's file, and the format that this version writes."""

NOTE = "lightning_slowmo"
"""The key under which formats 1 and 2 name their folder."""

PIECE = "index of a sharded tensor"
"""The key that marks slow state of format 2 that was sharded over the workers' files."""


@dataclass(frozen=True)
class Reader:
    """The process that reads a checkpoint.

    Attributes:
        run: its worker.
        module: the model, of which only the names and shapes of the tensors are read.
        rank: its global rank; for a sharded model also the sizes of the device mesh, as in ``3-2-1``.
        processes: the number of all processes.
        first_rank: the first process of its worker, if DDP runs within that.
        path: the path of Lightning's file, after any links.
        read: returns the content of a file.
    """

    run: Run
    module: Module
    rank: int | str
    processes: int
    first_rank: int | None
    path: str
    read: Callable[[str], dict[str, Any]]


def saved_files(checkpoint: Mapping[str, Any], reader: Reader) -> SavedFiles:
    """Return the files that belong to the content of Lightning's file.

    Raises:
        ValueError: if a later version has saved them.
    """
    if KEY not in checkpoint and NOTE in checkpoint:
        return FolderOfFormat2(checkpoint, reader)
    if (version := checkpoint.get(KEY, {}).get("format", 3)) > FORMAT:
        raise ValueError(
            f"The checkpoint has format {version}, and this version of lightning-slowmo reads formats up to {FORMAT}. "
            "Install a newer one."
        )
    is_old = version < 8 and "state" in checkpoint.get(KEY, {})
    return (FilesOfFormats3To7 if is_old else SavedFiles)(checkpoint, reader)


def norm_as_saved(shared: Mapping[str, Any], tensors: Iterable[Tensor]) -> float:
    """Return the norm of a model as a checkpoint's name has it. Up to format 5, it was summed in float32."""
    if shared.get("format", 3) > 5:
        return float(norms(tensors).sum())
    return sum(float(norms([t.to(precise(t.dtype)) if t.is_floating_point() else t])) for t in tensors)


def with_earlier_suffix(file: str) -> str:
    """Return the name that one of our files had up to format 5."""
    return f"{file.removesuffix('.state')}.ckpt"


class SavedFiles:
    """The files of a checkpoint in format 8 or 9, which need no change."""

    def __init__(self, checkpoint: Mapping[str, Any], reader: Reader) -> None:
        self.checkpoint, self.reader, self.run = checkpoint, reader, reader.run

    def shared(self) -> Mapping[str, Any]:
        """Return this package's entry of Lightning's file. The engine converts the state within it."""
        return self.checkpoint.get(KEY, {})

    def moved_file(self, rank: int | str) -> str | None:
        """Return the path of a per-worker file; None if it is where this version writes it."""
        return None

    def worker_state(self, content: dict[str, Any]) -> dict[str, Any]:
        """Return the content of a per-worker file."""
        return content

    def with_whole_shards(self) -> Mapping[str, Any] | None:
        """Return Lightning's file with what only the files of another device mesh have; None if there are none."""
        return None

    def _algorithm(self, saved: str) -> str:
        """Return the algorithm that continues a saved one. The preset "lean" was a configuration of IsoLoCo."""
        given = self.run.algorithm
        return "Lean" if saved == "IsoLoCo" and isinstance(given, Lean) and given.sync_every != "auto" else saved

    def _whole_optimizers(self, processes: Sequence[Sequence[Any]], columns: int) -> list[dict[str, Any]]:
        """Return the optimizers' states by the parameters' names, given those of each process of a worker."""
        whole = []
        for optimizer, *states in zip(self.run.optimizers, *processes, strict=False):
            held = dict(enumerate(p for group in optimizer.param_groups for p in group["params"]))
            names = {index: self.run.names[p] for index, p in held.items()}
            joined = joined_states([state["state"] for state in states], held, columns)
            groups = [group | {"params": [names[i] for i in group["params"]]} for group in states[0]["param_groups"]]
            whole.append({"state": {names[i]: entries for i, entries in joined.items()}, "param_groups": groups})
        return whole


class FilesOfFormats3To7(SavedFiles):
    """Lightning's file with the shared state, and a file for each process."""

    @cached_property
    def _entry(self) -> dict[str, Any]:
        absent = {"format": 3, "optimizers": [], "worker_files": True, "weights": {}, "overwritten": []}
        return absent | without_wrappers(self.checkpoint[KEY])

    def shared(self) -> Mapping[str, Any]:
        """See :class:`SavedFiles`. Format 4 has the size of a node only with an outer loop, and format 3 lacks it."""
        entry, size = self._entry, self.reader.processes // self.run.workers
        if entry["workers"] != self.reader.processes:
            sizes = [unit["shards"]["size"] for unit in entry["state"]["units"] if "shards" in unit]
            size = max(sizes, default=gcd(size, entry["workers"]))
        return {"processes_per_worker": size} | entry | {"algorithm": self._algorithm(entry["algorithm"])}

    def moved_file(self, rank: int | str) -> str | None:
        """See :class:`SavedFiles`."""
        suffix = ".state" if self._entry["format"] == 6 else ".ckpt"
        return f"{self.reader.path}.slowmo/rank{rank}{suffix}" if self._entry["format"] < 7 else None

    def worker_state(self, content: dict[str, Any]) -> dict[str, Any]:
        """See :class:`SavedFiles`."""
        content = {"shown": {}} | without_wrappers(content)
        if "worker" not in content:
            content["worker"] = self.run.rank if self._has_weights_of_its_node(content) else None
        if "common" in (state := content["state"]):  # a process's shards of the shared state
            for common, own in zip(_units(state.pop("common")), _units(state["own"]), strict=True):
                own["state"] = {name: common["state"][name] | entries for name, entries in own["state"].items()}
        return content

    def _has_weights_of_its_node(self, content: Mapping[str, Any]) -> bool:
        """Return whether a file that does not name its worker has the parameters of this worker's first process."""
        if self.reader.first_rank in (None, self.reader.rank):
            return True
        own, first = content["tensors"], self._read(self.reader.first_rank)["tensors"]
        names = by_name(self.reader.module.named_parameters()).keys() & {*own, *first}
        return all(name in own and name in first and own[name].equal(first[name]) for name in names)

    def _read(self, rank: Any) -> dict[str, Any]:
        content = without_wrappers(self.reader.read(str(self.moved_file(rank))))
        if content["name"] != self._entry["name"]:
            raise ValueError(f"the file of rank {rank} belongs to another checkpoint")
        return content

    def with_whole_shards(self) -> Mapping[str, Any] | None:
        """See :class:`SavedFiles`."""
        processes = self._entry["workers"]
        if self._entry["format"] > 5 or self._entry["state"]["units"]:
            return None
        with suppress(OSError, ValueError):
            if processes == self.reader.processes and self._read(self.reader.rank):  # the same mesh
                return None
        for size in (size for size in range(1, processes + 1) if processes % size == 0):
            for columns in (columns for columns in range(1, size + 1) if size % columns == 0):
                with suppress(OSError, ValueError):
                    files = [self._read(f"{rank}-{size // columns}-{columns}") for rank in range(size)]
                    return self._joined(files, columns)
        return None

    def _joined(self, files: Sequence[Mapping[str, Any]], columns: int) -> dict[str, Any]:
        states, parameters = [file["state"]["common"] for file in files], {n: p for p, n in self.run.names.items()}
        for units in zip(*map(_units, states), strict=True):
            units[0]["state"] = joined_states([unit["state"] for unit in units], parameters, columns)
        optimizers = self._whole_optimizers([file["optimizers"] for file in files], columns)
        entry = self._entry | {"state": states[0], "processes_per_worker": len(files)}
        return {**self.checkpoint, KEY: entry, "optimizer_states": self.checkpoint["optimizer_states"] or optimizers}


def _units(state: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the saved state of each runtime, followed by that of its base."""
    for unit in state["units"]:
        while unit:
            yield unit
            unit = unit.get("base")


class FolderOfFormat2(SavedFiles):
    """Lightning's file with the name of a folder, which has ``shared.pt`` and a file for each process."""

    def __init__(self, checkpoint: Mapping[str, Any], reader: Reader) -> None:
        super().__init__(checkpoint, reader)
        self.note = checkpoint[NOTE]
        self.folder = f"{reader.path}.slowmo/{self.note['name']}"
        self.mesh = [int(size) for size in str(reader.rank).split("-")[1:]]
        given = reader.run.algorithm  # the saved momenta are scaled by the settings of that release
        self.run = replace(reader.run, algorithm=resumed(given, settings_of((0, self.note["version"]), given), False))

    @cached_property
    def _common(self) -> Mapping[str, Any]:
        common = self.reader.read(f"{self.folder}/shared.pt")
        ranks = range(self.note["world_size"] if common.get("sharded") else 0)
        return _with_pieces(common["shared"], [self.reader.read(f"{self.folder}/slow{r:05d}.pt") for r in ranks])

    def shared(self) -> Mapping[str, Any]:
        """See :class:`SavedFiles`."""
        entry = {"name": self.note["name"], "algorithm": re.findall(r"\w+", self.note["algorithm"])[0]}
        try:
            _ = self._common
        except Exception as error:  # whatever is wrong with a file, all ranks must reach the loader's all-gather
            return entry | {"algorithm": f"an earlier version, whose slow state cannot be read ({error})"}
        if entry["algorithm"] != type(self.reader.run.algorithm).__name__:
            return entry
        entry |= {"workers": self.note["world_size"], "state": self._state({})}
        return FilesOfFormats3To7({KEY: entry}, self.reader).shared()

    def _state(self, local: Mapping[str, Any]) -> dict[str, Any]:
        count = len(self.run.optimizers)
        steps, units = self.checkpoint.get("global_step", 1) // count, []
        for index, *saved in zip(range(count), self._common["units"], local.get("units", [{}] * count), strict=False):
            units.append(NestedState(self.run, index, self.run.algorithm, steps).converted(*saved))
        return {"units": units, "started_with": f"0.{self.note['version']}"}

    def moved_file(self, rank: int | str) -> str:
        """See :class:`SavedFiles`."""
        return f"{self.folder}/rank{int(str(rank).split('-')[0]):05d}.pt"

    def worker_state(self, content: dict[str, Any]) -> dict[str, Any]:
        """See :class:`SavedFiles`.

        Raises:
            ValueError: if the file has the shards of another device mesh.
        """
        if self.note.get("shards", []) != self.mesh:
            raise ValueError("it was saved with a different sharding")
        entries, tensors, state = content["entries"], self._tensors(content["local"]), self._state(content["local"])
        scaler = [value for key, value in entries.items() if key not in ("optimizer_states", "lr_schedulers", "loops")]
        pairs = zip(self.run.optimizers, _optimizers_in(entries), strict=False)
        return {
            "name": self.note["name"],
            "worker": self.run.rank if self._has_weights_of_its_node(tensors) else None,
            "shown": {},
            "tensors": tensors,
            "optimizers": [_with_dtensors(optimizer.param_groups, saved) for optimizer, saved in pairs],
            "state": {"own": state} if self.mesh else state,
            "extra": {"precision": scaler[0]} if scaler else {},
        }

    def _has_weights_of_its_node(self, own: Mapping[str, Tensor]) -> bool:
        if (rank := self.reader.first_rank) is None:
            return True
        first = self._tensors(self.reader.read(self.moved_file(rank))["local"])
        return all(own[name].equal(first[name]) for name in own.keys() & self.run.names.values())

    def _tensors(self, local: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return a worker's local parameters and buffers by name."""
        module, found = self.reader.module, dict[str, Any]()
        for index, saved in zip(range(len(self.run.optimizers)), local["parameters"], strict=False):
            found |= {self.run.names[p]: x for p, x in zip(listed_order(self.run, index), saved, strict=True)}
        if not shared_tensors(module):
            return {}
        others, moving = local["buffers"], local["moving"]
        if isinstance(others, list):  # of format 1: buffers, then parameters that no optimizer trains
            others = dict(zip([*dict(module.named_buffers()), *moving], others, strict=True))
        found |= by_name(others.items()) | by_name(zip(moving, local.get("untrained", ()), strict=False))
        return {name: local_tensor(found[name]) for name in shared_tensors(module) if name in found}

    def with_whole_shards(self) -> Mapping[str, Any] | None:
        """See :class:`SavedFiles`. The slow state of this format is whole already."""
        mesh = self.note.get("shards")
        is_same = mesh == self.mesh and self.note["world_size"] == self.reader.processes
        if mesh and not is_same and not self.checkpoint["optimizer_states"]:
            with suppress(OSError):
                files = [self.reader.read(self.moved_file(rank)) for rank in range(mesh[0] * mesh[1])]
                optimizers = self._whole_optimizers([_optimizers_in(file["entries"]) for file in files], mesh[1])
                return {**self.checkpoint, "optimizer_states": optimizers}
        return None


def _optimizers_in(entries: Mapping[str, Any]) -> list[Any]:
    """Return the optimizers' states in a worker's file. Fabric has an entry for each."""
    of_fabric = [value for value in entries.values() if isinstance(value, dict) and "param_groups" in value]
    return entries.get("optimizer_states", of_fabric)


def _with_pieces(state: Any, files: Sequence[Mapping[str, Any]]) -> Any:
    """Reassemble slow state that was sharded over the workers' files."""
    if isinstance(state, dict) and PIECE in state:
        whole = torch.empty(state["shape"], dtype=state["dtype"]).as_strided(state["shape"], state["stride"])
        flat = whole.as_strided([whole.numel()], [1])
        for start, piece in (piece for file in files for piece in file["pieces"][state[PIECE]]):
            flat[start : start + len(piece)] = piece
        return whole
    if isinstance(state, dict):
        return {key: _with_pieces(value, files) for key, value in state.items()}
    return [_with_pieces(value, files) for value in state] if isinstance(state, list) else state


def _with_dtensors(groups: Sequence[Mapping[str, Any]], state: dict[str, Any]) -> dict[str, Any]:
    """Return an optimizer's state with this process's local shards wrapped as DTensors."""
    parameters = [p for group in groups for p in group["params"]]

    def of(p: Any, value: Any) -> Any:
        if not (isinstance(value, dict) and PART in value):
            return value
        size = {"shape": p.shape, "stride": p.stride()}
        return DTensor.from_local(value[PART].to(p.device), p.device_mesh, p.placements, run_check=False, **size)

    entries = {i: {key: of(parameters[i], value) for key, value in own.items()} for i, own in state["state"].items()}
    return {**state, "state": entries}
