"""Converts the states of engines that 0.3 to 0.18 have saved, in checkpoints or through ``Engine.shared_state``."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from lightning_slowmo.algorithms.apmsqueeze import APMSqueeze
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.noloco import NoLoCo
from lightning_slowmo.communication.buckets import as_one_group, buckets, local_tensor
from lightning_slowmo.engine.migrations.presets import Release, settings_of
from lightning_slowmo.engine.migrations.run import Run
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.fragments import whole_tensors
from lightning_slowmo.runtime.schedules import PostLocal, as_schedule
from lightning_slowmo.runtime.tensor_names import WRAPPERS

BUCKET_NUMEL = 2**22
"""The size of buckets in the releases that did not store it."""

RETIRED_COUNTERS = "owed", "requested_overlap", "bounded_blocks", "may_shorten_steps"

Groups = Sequence[Sequence[Tensor]]


def saved_settings(state: Mapping[str, Any], given: Algorithm) -> dict[str, Any] | None:
    """Return the settings that a state has, or else those of the release with which its run has started."""
    if "settings" in state:
        return state["settings"]
    return settings_of(_first_release(state, given), given) if state["units"] else None


def _first_release(state: Mapping[str, Any], given: Algorithm) -> Release:
    """Return the release whose presets a run has. Before 0.7 it was not stored, so the counters tell."""
    if "started_with" in state:
        major, minor, *_ = state["started_with"].split(".")
        return int(major), int(minor)
    counters = [unit["counters"] for unit in state["units"]]
    first_phase = isinstance(getattr(given, "sync_every", None), PostLocal) and "owed" not in counters[0]
    if first_phase or all("requested_overlap" in each for each in counters):
        return 0, 6
    return (0, 5) if all(each.get("as_far") for each in counters) else (0, 4)


def upgraded_state(state: Mapping[str, Any], run: Run) -> Mapping[str, Any]:
    """Return the shared or the per-worker state of an engine in today's format, without its settings."""
    if all("stepped_at" in unit for unit in state["units"]):
        return state
    upgraded = without_wrappers(tree_map(lambda leaf: leaf, dict(state)))  # new containers of the same tensors
    for index, unit in enumerate(upgraded["units"][: len(run.optimizers)]):
        if "version" not in state:
            _from_format_3(unit, run.groups(index, unit.get("synced")), run.algorithm, run)
            if syncs := unit.get("pending_syncs"):
                upgraded["buffers_due"] = syncs[0]["apply_at"]
        synced = {*unit.get("synced", ())}
        while unit:
            # Up to 0.18, a parameter stayed among the stepped ones after it had left the syncs, and had no step.
            stepped = {*unit.pop("stepped", ())}
            trained = (name for p, name in run.names.items() if name in stepped and (p.requires_grad or name in synced))
            unit["stepped_at"] = dict.fromkeys(trained, -1)
            unit["counters"].setdefault("largest", BUCKET_NUMEL)
            if "w" in unit:
                _convert_gossip_messages(unit, index, run, "settings" in state or unit.get("messages_are_means", False))
            for name in RETIRED_COUNTERS:
                unit["counters"].pop(name, None)
            unit = unit.get("base")
    return upgraded


def without_wrappers(state: Any) -> Any:
    """Return a nested state without the wrappers in its names, which versions up to 0.8 have saved.

    Example:
        >>> without_wrappers({"net._orig_mod.bias": 1, "synced": ["_orig_mod.0._checkpoint_wrapped_module.weight"]})
        {'net.bias': 1, 'synced': ['0.weight']}
    """
    if type(state) is str:
        return WRAPPERS.sub("", state)
    if type(state) is dict:
        return {without_wrappers(key): without_wrappers(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(without_wrappers, state))
    return state


def _convert_gossip_messages(unit: dict[str, Any], index: int, run: Run, are_means: bool) -> None:
    """Turn the messages in flight into means, in today's buckets, which span parameter groups and not shardings."""
    for increment, messages in unit["on_their_way"]:
        if not are_means:  # they were the sum of p_ij x_j
            messages[:] = [(members, x / (increment[run.rank] or 1.0)) for members, x in messages]
        names = {name for members, _ in messages for name in members}
        groups = as_one_group(run.groups(index, names))
        parameters = {run.names[p]: p for group in groups for p in group}
        if names == parameters.keys():
            pieces: dict[str, Tensor] = {}
            for members, x in messages:
                pieces |= zip(members, x.split([_size(parameters[name]) for name in members]), strict=True)
            today = ([run.names[p] for p in b.parameters] for b in buckets(groups, unit["counters"]["largest"]))
            messages[:] = [(members, torch.cat([pieces[name] for name in members])) for members in today]


def _from_format_3(unit: dict[str, Any], groups: Groups, algorithm: Any, run: Run, overwritten: bool = False) -> None:
    """Convert the state of a runtime of 0.3 to 0.6, and that of its base."""
    counters, parameters = unit["counters"], [p for group in groups for p in group]
    synced = [run.names[p] for p in parameters]
    overwritten |= counters.get("externally_modified", False)
    unit |= {"synced": synced, "stepped": synced, "overwritten": synced if overwritten else []}
    counters |= {"externally_modified": overwritten, "findings": []}
    if "turn" in counters:  # an outer loop
        fragments = whole_tensors(parameters, counters.setdefault("fragments", fragment_count(algorithm)))
        if counters.get("owed"):
            _queue_outer_step(unit, [run.names[p] for p in fragments[counters["turn"]]], algorithm)
        for fragment in fragments:
            _split_vectors(unit, ERRORS[0], [[p for p in group if p in fragment] for group in groups], run)
    elif isinstance(algorithm, APMSqueeze):
        large = [[p for p in group if p.numel() >= algorithm.uncompressed_below] for group in groups]
        _split_vectors(unit, ERRORS[0], large, run)
    elif isinstance(algorithm, NoLoCo):
        _split_vectors(unit, "m", groups, run)
    if "base" in unit:
        _from_format_3(unit["base"], groups, getattr(algorithm, "base", None), run, overwritten)


def fragment_count(algorithm: Any) -> int:
    """Return the fragments of a release that did not store their number, and had several only for a fixed period."""
    if (fragments := getattr(algorithm, "fragments", None) or 1) == 1:
        return 1
    every = algorithm.sync_every
    schedule = as_schedule(every.every if isinstance(every, PostLocal) else every)
    return fragments if schedule.shortest == schedule.longest else 1


def _queue_outer_step(unit: dict[str, Any], fragment: Sequence[str], algorithm: Any) -> None:
    """Make a record of the outer step that was due. The shared state lacks the results of an overlapped one."""
    counters, in_flight = unit["counters"], unit.pop("on_their_way", [])
    overlap, step = getattr(algorithm, "overlap", 0), counters["steps"] - counters["pending"]
    if in_flight:
        fragment = [name for members, *_ in in_flight for name in members]
        apply_at = step + counters.get("requested_overlap", overlap if isinstance(overlap, int) else 0)
    elif overlap == 0:
        apply_at = step
    else:
        return
    record = {"slices": {name: [None, None] for name in fragment}, "in_flight": in_flight, "step": step}
    unit["pending_syncs"] = [record | {"apply_at": apply_at, "overlapped": bool(in_flight)}]
    counters["turn"] = (counters["turn"] + 1) % counters["fragments"]


def _split_vectors(unit: dict[str, Any], key: str, groups: Groups, run: Run) -> None:
    """Distribute each vector of a bucket, which was stored under its first parameter, over all of its parameters."""
    state = {p: unit["state"].setdefault(run.names[p], {}) for group in groups for p in group}
    vectors = {p: entries.pop(key) for p, entries in state.items() if key in entries}
    for group in groups:
        for index, first in enumerate(group):
            if first not in vectors:
                continue
            members, missing = [first], vectors[first].numel() - _size(first)
            for p in group[index + 1 :]:
                if missing > 0 and p not in vectors and (p.dtype, p.device) == (first.dtype, first.device):
                    members, missing = [*members, p], missing - _size(p)
            of_means, (start, _) = state[first].pop(ERRORS[1], None), state[first].pop("chunk", (None, None))
            if missing:  # the bucket has changed since, after which that release started from zeros too
                continue
            for p, piece in zip(members, vectors[first].view(-1).split([*map(_size, members)]), strict=True):
                state[p][key] = piece.view(local_tensor(p).shape)
            if of_means is not None:
                start = _chunk_start(members, run) if start is None else start
                for p, ranges in owned_ranges(members, start, of_means).items():
                    state[p][ERRORS[1]] = ranges


def _chunk_start(members: Sequence[Tensor], run: Run) -> int:
    """Return where this worker's chunk of a bucket starts. An owner that orthogonalizes has whole rows."""
    start, offset = sum(map(_size, members)) * run.rank // run.workers, 0
    config = run.algorithm
    is_divided = isinstance(config, IsoLoCo) and (config.divided or config.as_far or config.overlap)
    for p in members if is_divided or isinstance(config, Lean) else ():
        if offset <= start < offset + _size(p) and p.dim() > 1:
            return start - (start - offset) % local_tensor(p)[0].numel()
        offset += _size(p)
    return start


def owned_ranges(members: Sequence[Tensor], start: int, chunk: Tensor) -> dict[Tensor, dict[int, Tensor]]:
    """Return each parameter's part of a chunk of its bucket, by the index of its first element in the parameter."""
    ranges = {}
    for p, first in zip(members, accumulate(map(_size, members), initial=0), strict=False):
        low, high = max(first, start), min(first + _size(p), start + len(chunk))
        if low < high:
            ranges[p] = {low - first: chunk[low - start : high - start]}
    return ranges


def _size(p: Tensor) -> int:
    return local_tensor(p).numel()
