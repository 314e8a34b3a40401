"""Loads the engine states of earlier versions: restores their presets, and converts the states of 0.3 to 0.6."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.apmsqueeze import SqueezedAdam
from lightning_slowmo.algorithms.gossip import PushSum
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.lean.loop import LeanLoop
from lightning_slowmo.algorithms.noloco import Pairs
from lightning_slowmo.algorithms.slowmo import SlowMo
from lightning_slowmo.algorithms.squarm import SQuARM
from lightning_slowmo.communication.buckets import Bucket, buckets, precise, wait_for
from lightning_slowmo.communication.layout import WHOLE, local_shard
from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.compat.lean import LeanOf07, lean_of_0_5, lean_of_0_6, restore_rules, with_rules_of
from lightning_slowmo.compression import QSGD, SignTopK, Uniform
from lightning_slowmo.engine._tensors.state import parameter_names, trained_as_agreed
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.presets import _OF_PRESET, PRESETS
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.pending_sync import PendingSync
from lightning_slowmo.runtime.schedules import PostLocal, Stages

PRESETS_OF_0_4 = {
    "lean": IsoLoCo(Stages({0: 6, 400: 12, 1200: 24}), compressor=Uniform(bits=3), overlap=1),
    "iso_loco": IsoLoCo(4, compressor=QSGD(4, norm="max", bucket=512)),
}
"""The settings in 0.4 of presets that have changed since."""

_SQUARM_PERIOD = getattr(PRESETS["squarm_sgd"], "sync_every", None)


def guess_version(algorithm: Algorithm, state: Mapping[str, Any]) -> str:
    """Return the version whose presets a state of before 0.7 has. Those do not store it, so their counters tell."""
    counters = [unit["counters"] for unit in state["units"]]
    first_phase = isinstance(getattr(algorithm, "sync_every", None), PostLocal) and "owed" not in counters[0]
    if first_phase or all("requested_overlap" in each for each in counters):
        return "0.6"
    return "0.5" if all(each.get("as_far") for each in counters) else "0.4"


def settings_of(version: str, algorithm: Algorithm) -> Algorithm:
    """Return a preset with the settings that it had in a version; return other configurations unchanged."""
    name = next((name for name in PRESETS_OF_0_4 if algorithm == PRESETS[name]), None)
    if version == "0.4" and name:
        return PRESETS_OF_0_4[name]
    if isinstance(algorithm, Lean) and version in ("0.4", "0.5", "0.6"):
        return lean_of_0_6(algorithm) if version == "0.6" else lean_of_0_5(algorithm)
    if isinstance(algorithm, Lean) and version.startswith(("0.7", "0.8.0.dev0")):
        return with_rules_of(LeanOf07, algorithm)
    if isinstance(algorithm, LeanOf07):  # a newer run replaces the one that was loaded before
        return with_rules_of(Lean, algorithm)
    return algorithm


def _with_sparse_signs(algorithm: Algorithm, saved: Mapping[str, Any]) -> Algorithm:
    """Return a configuration with the compressor and the period that SQuARM's presets had up to 0.11.

    A setting that the user has chosen stays. For the period, that shows in the runtime's ``saved`` state.
    """
    if isinstance(algorithm, SlowMo) and isinstance(algorithm.base, SQuARM):
        return replace(algorithm, base=_with_sparse_signs(algorithm.base, saved.get("base", {})))
    if not isinstance(algorithm, SQuARM):
        return algorithm
    if hasattr(algorithm.compressor, _OF_PRESET):
        algorithm = replace(algorithm, compressor=SignTopK(0.01))
    has_presets_period = hasattr(algorithm.trigger, _OF_PRESET) and algorithm.sync_every == _SQUARM_PERIOD
    if has_presets_period and saved.get("counters", {}).get("period") == 5:
        return replace(algorithm, sync_every=5)
    return algorithm


@contextmanager
def loading(replica: Replica, state: Mapping[str, Any]) -> Iterator[None]:
    """Give a replica the settings with which its run started, and convert an old state once it is loaded."""
    old = "version" not in state and bool(state["units"])
    if old:
        replica.started_with = guess_version(replica.algorithm, state)
    replica.rebind(settings_of(replica.started_with, replica.algorithm))
    if state["units"] and [*map(int, replica.started_with.split(".")[:2])] < [0, 12]:
        replica.rebind(_with_sparse_signs(replica.algorithm, state["units"][0]))
    if old:
        for runtime in replica.all_runtimes():  # vectors of the shared state, which were converted before
            if isinstance(runtime, Pairs | SqueezedAdam):
                for entries in runtime.state.values():
                    for name in (*ERRORS, "m"):
                        entries.pop(name, None)
    yield
    for runtime, saved in zip(replica.runtimes, state["units"], strict=False):
        if isinstance(runtime, LeanLoop):
            restore_rules(runtime, saved["counters"])
    for runtime in replica.all_runtimes():
        if isinstance(runtime, PushSum) and is_sharded(runtime.held_parameters()):
            regroup_messages(runtime)
    if not old:
        return
    parameters = {name: p for p, name in parameter_names(replica.module, replica.optimizers).items()}
    for runtime, saved in zip(replica.runtimes, state["units"], strict=False):
        runtime.synced = runtime.synced or runtime.trained_parameters()
        runtime.stepped, runtime.reported_changes = {*map(id, runtime.synced)}, []
        with trained_as_agreed(runtime):
            for part in runtime.with_bases():
                convert(part, saved, parameters)
                saved = saved.get("base", {"counters": {}})
        if runtime.externally_modified:
            runtime.mark_overwritten(runtime.synced, agreed=True)
        if isinstance(runtime, OuterLoop) and runtime.pending_syncs:
            replica.buffers_due = runtime.pending_syncs[0].apply_at


def convert(runtime: Runtime, saved: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
    """Convert what a runtime has loaded of a state of before 0.7."""
    if isinstance(runtime, OuterLoop):
        layout = runtime.layout(runtime.trained_parameters(), runtime.fragments)
        if saved["counters"].get("owed"):
            queue_outer_step(runtime, saved, parameters)
        for bucket in (bucket for fragment in layout for bucket in runtime._buckets(fragment)):
            split_residuals(runtime, bucket, runtime.average)
    elif isinstance(runtime, SqueezedAdam):
        below, groups = runtime.config.uncompressed_below, runtime.trained_groups()
        for bucket in buckets([[p for p in g if p.numel() >= below and "v" in runtime.state[p]] for g in groups]):
            split_residuals(runtime, bucket, runtime.average)
    elif isinstance(runtime, Pairs):
        for bucket in earlier_buckets(runtime.trained_groups()):
            split_vector(runtime, bucket, "m")


def earlier_buckets(groups: Sequence[Sequence[Tensor]], most: int | None = None) -> list[Bucket]:
    """Return the buckets of versions up to 0.8, which divided a sharded model as if its tensors were whole."""
    wholes = {p: local_shard(p).new_empty(()).expand(p.shape) for group in groups for p in group}
    parameters = {whole: p for p, whole in wholes.items()}
    divided = buckets([[wholes[p] for p in group] for group in groups], most)
    return [Bucket([parameters[whole] for whole in bucket.parameters], bucket.group) for bucket in divided]


def regroup_messages(runtime: PushSum) -> None:
    """Move the gossip messages in flight to today's buckets, if they are in :func:`earlier_buckets`."""
    layout = runtime.trained_groups(), runtime.bucket_numel
    earlier = {tuple(bucket.parameters): bucket.sizes for bucket in earlier_buckets(*layout)}
    for _, messages in runtime.in_flight:
        if messages.keys() != earlier.keys():
            continue
        pieces: dict[Tensor, Tensor] = {}
        for members, sizes in earlier.items():
            pieces |= zip(members, wait_for(messages.pop(members)).split(sizes), strict=True)
        for bucket in buckets(*layout):
            messages[tuple(bucket.parameters)] = cache(partial(torch.cat, [pieces[p] for p in bucket.parameters]))


def queue_outer_step(runtime: OuterLoop, saved: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
    """Make a record of the outer step that was due. Without its results, which are per worker, it is dropped."""
    in_flight, step = saved.get("on_their_way", ()), runtime.steps - runtime.steps_since_sync
    overlap = saved["counters"].get("requested_overlap", runtime.overlap) if in_flight else 0
    slices = {name: [None, None] for members, *_ in in_flight for name in members}
    record = {"slices": slices, "in_flight": in_flight, "step": step, "apply_at": step + overlap}
    sync = PendingSync.from_state_dict(record, parameters)
    if runtime.blocking_sync and not in_flight:
        fragment = runtime.layout(runtime.trained_parameters(), runtime.fragments)[runtime.fragment_index]
        sync = replace(sync, slices=dict.fromkeys(fragment, WHOLE))
    if sync.slices:
        runtime.pending_syncs, runtime.fragment_index = (sync,), (runtime.fragment_index + 1) % runtime.fragments


def split_vector(runtime: Runtime, bucket: Bucket, name: str) -> None:
    """Distribute a vector that was stored under a bucket's first parameter over all of its parameters."""
    vector = runtime.state[bucket.parameters[0]].pop(name, None)
    if vector is not None and vector.numel() == sum(bucket.sizes):
        for p, piece in zip(bucket.parameters, bucket.pieces(vector.view(-1)), strict=True):
            runtime.state[p][name] = piece.clone()


def split_residuals(runtime: Runtime, bucket: Bucket, average: Any) -> None:
    """Distribute a bucket's two error-feedback residuals over its parameters."""
    entries, like = runtime.state[bucket.parameters[0]], bucket.tensors[0]
    residual, (start, _) = entries.pop(ERRORS[1], None), entries.pop("chunk", (None, None))
    split_vector(runtime, bucket, ERRORS[0])
    if residual is None or ERRORS[0] not in entries or not isinstance(average, CompressedMean):
        return
    if start is None:
        zeros = torch.zeros(sum(bucket.sizes), dtype=precise(like.dtype), device=like.device)
        start = sum(map(sum, average.chunks(runtime, bucket, zeros).segments[: runtime.workers.rank]))
    for p, first, size in zip(bucket.parameters, accumulate(bucket.sizes, initial=0), bucket.sizes, strict=False):
        low, high = max(first, start), min(first + size, start + len(residual))
        if low < high:
            runtime.state[p][ERRORS[1]] = {low - first: residual[low - start : high - start].clone()}
