"""Checkpoints: Lightning's file holds the averaged model and the shared state; each rank adds a per-worker file."""

import os
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import cache, partial
from math import isclose
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_info, rank_zero_warn
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer

from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.checkpoint_io import is_local
from lightning_slowmo.checkpoints.duplicates import results_in, without_sent_values
from lightning_slowmo.checkpoints.file_names import find_worker_file, make_name
from lightning_slowmo.checkpoints.node_files import omit_duplicates, restore_duplicates, with_leaves
from lightning_slowmo.checkpoints.optimizer_state import (
    IN_MAIN_FILE,
    has_packed_state,
    load_optimizer,
    without_main_file,
)
from lightning_slowmo.checkpoints.saving import Save, gather_objects
from lightning_slowmo.checkpoints.worker_files import worker_file
from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import _digest, checksums, norms
from lightning_slowmo.communication.sharding import is_sharded, with_plain_shards
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.migrations.files import FORMAT, Reader, SavedFiles, norm_as_saved, saved_files
from lightning_slowmo.engine.migrations.files import KEY as KEY
from lightning_slowmo.engine.migrations.states import without_wrappers
from lightning_slowmo.engine.tensors.edits import changed, fingerprints, whole_fingerprint
from lightning_slowmo.engine.tensors.state import parameter_order, reorder_parameters, shared_tensors


def broadcast_object(workers: Workers, local: Any) -> Any:
    """Collective: return rank 0's object."""
    return gather_objects(workers, local)[0]


def prepare(engine: Engine, checkpoint: Mapping[str, Any]) -> None:
    """Reorder each optimizer's parameters to match the checkpoint. Call this before loading the optimizers' state.

    Parameter groups that are built from sets have another order in each run.
    """
    order = without_wrappers(checkpoint.get(KEY, {}).get("order", ()))
    reorder_parameters(engine.module, engine.replica.optimizers, order)


def save(
    engine: Engine,
    checkpoint: dict[str, Any],
    path: Any,
    rank: int,
    io: Any,
    write_main: Callable[[], None],
    earlier: Mapping[Path, str] = {},
) -> None:
    """Collective: add the shared state to a checkpoint, and write it with the per-worker files.

    Args:
        engine: the engine to save. Its module must hold the averaged model.
        checkpoint: content of Lightning's file.
        path: path of Lightning's file.
        rank: global rank of this process.
        io: Lightning's checkpoint I/O plugin.
        write_main: writes Lightning's file, or does nothing on a rank that has none to write.
        earlier: the names of the checkpoints whose per-worker files give way on a full disk, by path.
    """
    add_shared_state(engine, checkpoint, rank, path)
    if rank == 0 and engine._save_worker_state:
        worker_files.make_hidden_folder(path, io)
    files = Save(engine.workers, path, io, rank, earlier)
    add_worker_file(engine, checkpoint, files, rank, {})
    files.commit(write_main)


def add_shared_state(engine: Engine, checkpoint: dict[str, Any], rank: int | str, path: Any = "") -> None:
    """Add the shared state to a checkpoint. This is a collective in the node, and none once the workers are closed."""
    norm = float(norms(shared_tensors(engine.module).values()).sum())
    name = make_name([runtime.steps for runtime in engine.runtimes], path, engine.total.count, norm)
    algorithm = type(engine.replica.given).__name__
    # Simulated workers share this content, and the file has the optimizers of the first. No process has all shards.
    prints, shared = checkpoint.get(KEY, {}).get("optimizers"), engine.shared_state(whole=rank == 0)
    if not prints and isinstance(rank, int):
        prints = fingerprints([optimizer.state_dict() for optimizer in engine.replica.optimizers])
    checkpoint[KEY] = {"name": name, "workers": engine.workers.processes, "algorithm": algorithm, "format": FORMAT}
    checkpoint[KEY]["optimizers"] = prints or []
    checkpoint[KEY]["order"] = parameter_order(engine.module, engine.replica.optimizers)
    checkpoint[KEY]["state"] = shared
    checkpoint[KEY]["processes_per_worker"] = engine.processes_per_worker  # "workers" counts the processes
    checkpoint[KEY]["worker_files"] = engine._save_worker_state
    weights, overwritten = _trained_weights(engine), engine._edited_in_average()
    names = [name for name, p in weights.items() if p in overwritten]
    if is_sharded(weights.values()):
        names = sorted(set().union(*gather_objects(engine.workers, names)))
    if isinstance(rank, str) and has_packed_state(engine.replica.optimizers):  # a sharded model's rank names its mesh
        checkpoint[KEY]["packed_shards"] = True
    checkpoint[KEY]["weights"] = {name: whole_fingerprint(p) for name, p in weights.items()}
    checkpoint[KEY]["overwritten"] = names  # the slow state has not seen these weights


def _trained_weights(engine: Engine) -> dict[str, Tensor]:
    """Return the module's parameters that may have slow state, by name."""
    held = {p for runtime in engine.runtimes for p in runtime.held_parameters()}
    return {name: t for name, t in shared_tensors(engine.module).items() if t in held}


def add_worker_file(
    engine: Engine, checkpoint: dict[str, Any], files: Save, rank: int | str, extra: Mapping[str, Any]
) -> None:
    """Collective: add this rank's state, and any ``extra``, to the save of a checkpoint that has the shared state."""
    gather = partial(gather_objects, engine.workers)
    state = _worker_state(engine) if engine._save_worker_state else {}
    results = results_in(state.get("state")) if isinstance(rank, int) else {}
    digest = _digest([*results, *checksums(results.values()).tolist()])
    names, digests = zip(*gather((checkpoint[KEY]["name"], digest)), strict=True)
    name = checkpoint[KEY]["name"] = names[0]  # shards differ
    if not engine._save_worker_state:
        return
    local = {"name": name, "extra": dict(extra), **state}
    if results and len(set(digests)) == 1:
        checkpoint[KEY]["results"] = results
        local["state"] = with_leaves(local["state"], dict.fromkeys(results, IN_MAIN_FILE))
    if checkpoint[KEY]["optimizers"]:
        swapped = [kept for _, kept in engine.averaged_model.local_values or ()]
        saved = len(checkpoint.get("optimizer_states", local["optimizers"]))  # a module may keep further optimizers
        local["optimizers"][:saved] = without_main_file(
            local["optimizers"][:saved], swapped, engine.workers.rank, gather
        )
    if engine.replica.workers is not engine.workers and engine.processes_per_worker > 1:  # under DDP, not FSDP
        local = omit_duplicates(local, engine.workers, gather)
    local["optimizers"] = [*map(with_plain_shards, local["optimizers"], engine.replica.optimizers, strict=False)]
    files.add(rank, local)


def _worker_state(engine: Engine) -> dict[str, Any]:
    """Return this process's local state, and the fingerprints of the averaged model that the main file has."""
    names = {t: name for name, t in shared_tensors(engine.module).items()}
    shown = fingerprints({name: local_tensor(t) for t, name in names.items()})
    local_values = engine.averaged_model.values_after_leaving() | {p: p for p in engine._edited_in_average()}
    swapped = {names[t]: local_tensor(kept) for t, kept in local_values.items() if t in names}
    prints = fingerprints(swapped)
    # Lightning loads the main file's float64 weights through float32.
    tensors = {name: x for name, x in swapped.items() if prints[name] != shown[name] or x.dtype == torch.float64}
    return {
        "shown": shown,
        "tensors": tensors | {name: local_tensor(t) for name, t in engine.replica.local_tensors().items()},
        "optimizers": [engine.averaged_model.local_optimizer_state(each) for each in engine.replica.optimizers],
        "state": without_sent_values(engine, engine.local_state(), {t: local_values.get(t, t) for t in names}),
        "worker": engine.workers.rank,
    }


def matches_weights(engine: Engine, checkpoint: Mapping[str, Any]) -> bool:
    """Return whether the model holds the weights with which the shared state was saved."""
    _, _, norm = checkpoint[KEY]["name"].rpartition(" ")
    now = norm_as_saved(checkpoint[KEY], shared_tensors(engine.module).values())
    return isclose(now, float.fromhex(norm), rel_tol=1e-5)


def files_of(
    engine: Engine, checkpoint: Mapping[str, Any], rank: int | str, path: Any, io: Any, options: Mapping[str, Any]
) -> SavedFiles:
    """Return the files of a checkpoint as this process reads them. The arguments are those of :func:`load`."""
    workers, run = engine.workers, engine.replica.as_run(engine.replica.given)
    has_ddp = engine.replica.workers is not workers and workers.node is not None
    first_rank = dist.get_global_rank(workers.node, 0) if has_ddp else None
    path = os.path.realpath(path) if is_local(str(path)) else str(path)
    read = partial(worker_files.read, io, **options)
    return saved_files(checkpoint, Reader(run, engine.module, rank, workers.processes, first_rank, path, read))


def load(
    engine: Engine,
    checkpoint: Mapping[str, Any],
    rank: int | str,
    path: Any,
    io: Any,
    optimizers: Sequence[Optimizer],
    folders: Sequence[Any] = (),
    **options: Any,
) -> Mapping[str, Any]:
    """Collective: resume exactly if every rank finds its per-worker file, else from the averaged model.

    Args:
        engine: the engine to restore.
        checkpoint: content of Lightning's file as this process read it. It may differ between nodes, or be empty.
        rank: global rank of this process.
        path: path of Lightning's file.
        io: Lightning's checkpoint I/O plugin.
        optimizers: the model's optimizers.
        folders: the folders in which this process may have its per-worker file, if that is not beside ``path``.
        options: keyword arguments for ``io.load_checkpoint``.

    Returns:
        The ``extra`` that was given to :func:`add_worker_file`; empty if training resumes from the averaged model.

    Raises:
        ValueError: on all ranks, if they have read different checkpoints.
    """
    files = files_of(engine, checkpoint, rank, path, io, options)
    shared = {"name": "", "algorithm": "another strategy", **files.shared()}
    gathered = engine.workers.gather_objects((shared["algorithm"], shared["name"]))
    if others := [other for other, found in enumerate(gathered) if found != gathered[0]]:
        raise ValueError(
            f"The checkpoint is not the same on all machines: rank {others[0]} has read another one than rank 0. Copy "
            "rank 0's to the other machines, or resume from one that all of them have."
        )
    saved_by, own = shared["algorithm"], type(engine.replica.given).__name__
    if saved_by != own:
        if shared["name"] or own != "Quantized":  # several processes save DDP's own checkpoints under that algorithm
            rank_zero_warn(f"The checkpoint was saved by {saved_by}: resuming from its weights, without slow state.")
        return {}
    prepare(engine, checkpoint)
    engine.load_state(shared["state"])
    local = None
    if change := _change_of_workers(engine, shared):
        rank_zero_warn(f"The checkpoint was {change}: resuming from the averaged model.")
    elif not shared["worker_files"]:
        rank_zero_info("Resuming from the averaged model: the checkpoint was saved with save_worker_state=False.")
    else:
        local = _read_worker_state(engine, shared, files, path, io, folders)
    extra = {}
    if _load_weights(engine, shared, local or {}) and local:
        for index, optimizer in enumerate(optimizers[: len(local["optimizers"])]):
            saved_prints = shared["optimizers"][index] if shared["optimizers"] else None
            load_optimizer(optimizer, local["optimizers"][index], saved_prints)
        engine.load_state(local["state"])
        extra = deepcopy(local["extra"])
    elif shared.get("packed_shards") and not has_packed_state(optimizers):
        rank_zero_warn(
            "The optimizer's low-bit state resumes in full precision, which takes more memory. To keep its format, "
            "resume on the same device mesh, with the per-worker files."
        )
    overwritten = {p for name, p in _trained_weights(engine).items() if name in shared["overwritten"]}
    for runtime in engine.runtimes:
        runtime.mark_overwritten(overwritten.intersection(engine.replica.watched_parameters()))
    return extra


def _read_worker_state(
    engine: Engine, shared: Mapping[str, Any], files: SavedFiles, path: Any, io: Any, folders: Sequence[Any]
) -> dict[str, Any] | None:
    """Collective: return this process's state; None on all ranks, with a warning, if one cannot use its file."""

    @cache
    def file_of(rank: int | str) -> str:
        if moved := files.moved_file(rank):
            return moved
        file = worker_file(path, rank)
        return find_worker_file(file, shared["name"], path, folders) if is_local(file) else file

    def read(rank: int | str) -> dict[str, Any]:
        return files.worker_state(worker_files.read_named(files.reader.read, file_of(rank), shared["name"]))

    def map_file_of(rank: int) -> Any:
        if not worker_files.can_map(io, file_of(rank)):
            return {}
        content = read(rank)
        return content if content["name"] == shared["name"] else {}

    try:
        local = read(files.reader.rank)
        problem = "" if local["name"] == shared["name"] else "belongs to another checkpoint"
    except Exception as error:  # whatever is wrong with a file, all ranks must reach the all-gather below
        problem = f"cannot be read ({error})"
    if engine.replica.unmatched_names(shared["state"]):
        problem = problem or "has other parameter names"
    if not problem and local["worker"] != engine.workers.rank:
        problem = "was saved with another processes_per_worker"
    problems = [f"rank {r} {text}" for r, text in enumerate(engine.workers.gather_objects(problem)) if text]
    if problems:
        rank_zero_warn(f"Resuming from the averaged model: the per-worker state of {', of '.join(problems)}.")
        return None
    local = restore_duplicates(local, engine.workers, map_file_of)
    return local | {"state": with_leaves(local["state"], shared["results"])} if "results" in shared else local


def _load_weights(engine: Engine, shared: Mapping[str, Any], local: Mapping[str, Any]) -> bool:
    """Collective: restore the local weights and buffers, if there is a per-worker state.

    Returns:
        False if the module has other weights than were saved. They then stay, and lose their slow state.
    """
    _copy_tensors(engine.replica.local_tensors(), local.get("tensors", {}))
    tensors, shown = shared_tensors(engine.module), local.get("shown", {})
    now = fingerprints({name: local_tensor(t) for name, t in tensors.items() if name in shown})
    same = {name: t for name, t in tensors.items() if name not in shown or not changed(now[name], shown[name])}
    edited = {name for name, t in tensors.items() if name not in same and isinstance(t, Parameter)}
    whole = shared["weights"]
    edited |= {name for name, t in tensors.items() if name in whole and changed(whole_fingerprint(t), whole[name])}
    if edited := edited.union(*engine.workers.gather_objects(edited)):
        rank_zero_warn("The weights were edited after saving: all workers resume from the edited weights.")
        for runtime in engine.replica.all_runtimes():
            for name in edited:
                runtime.state.pop(tensors[name], None)
        return False
    _copy_tensors(same, local.get("tensors", {}))
    return True


def _change_of_workers(engine: Engine, shared: Mapping[str, Any]) -> str:
    """Describe how the workers differ from those that saved a checkpoint; return "" if they do not."""
    size, size_now = shared["processes_per_worker"], engine.processes_per_worker
    workers, workers_now = shared["workers"] // size, engine.workers.size
    savers = "1 worker" if workers == 1 else f"{workers} workers"
    change = f"saved by {savers} and is resumed by {workers_now}"
    if size != size_now:
        return f"{change}, and was saved with another processes_per_worker ({size}, now {size_now})"
    return change if workers != workers_now else ""


@torch.no_grad()
def _copy_tensors(tensors: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> None:
    for name in tensors.keys() & saved.keys():
        local_tensor(tensors[name]).copy_(saved[name])
