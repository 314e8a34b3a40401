"""The slow path of a sync: if a control message reports a change, the workers gather its details and merge them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from statistics import fmean

from torch import Tensor

from lightning_slowmo.communication.buckets import is_local
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime, average


def has_changed(runtime: Runtime) -> bool:
    """Return whether parameters were frozen, unfrozen, stepped for the first time or overwritten on this worker."""
    restarts = runtime.steps_since_sync >= runtime.period or not runtime.communicates_every_step
    if restarts and (runtime.overwritten or runtime.externally_modified):
        return True
    return {*map(id, runtime.stepped_parameters())} != {*map(id, runtime.synced)}


def agree_on_parameters(replica: Replica, runtime: Runtime) -> None:
    """Collective: sync the parameters that any worker trains from now on, and restart those that any has overwritten.

    A parameter that is no longer synced is averaged for the last time. One that some worker has not added to its
    optimizer yet stays local until all have.
    """
    replica.ownership.keep_differing_local()
    names, held = replica.ownership.names(), runtime.held_parameters()
    overwritten = runtime.overwritten or (runtime.synced if runtime.externally_modified else ())
    local: list[Iterable[Tensor]] = [held, overwritten, (p for p in held if id(p) in runtime.stepped)]
    excluded = {*runtime.excluded, *map(id, runtime._aliases)}
    local.append(p for p in held if p.requires_grad and id(p) not in excluded and not is_local(p))
    rows = replica.workers.gather_objects([{names[p] for p in parameters if p in names} for parameters in local])
    everywhere = set.intersection(*(row[0] for row in rows))
    _, overwritten, stepped, trained = (
        [p for p in dict.fromkeys(held) if names[p] in union and names[p] in everywhere]
        for union in (set().union(*column) for column in zip(*rows, strict=True))
    )
    runtime.merge_stepped(stepped, trained)
    synced = [p for p in trained if id(p) not in runtime.idle]
    if left := set(runtime.synced).difference(synced):
        runtime.apply_now()
        with replica.workers.overhead():
            average(replica.workers, [[p for p in runtime.synced if p in left and id(p) in runtime.stepped]])
    runtime.set_synced(synced)
    runtime.mark_overwritten(overwritten, agreed=True)


def mean_rates(rates: Iterable[Sequence[float]]) -> list[float]:
    """Return each parameter group's mean learning rate over the workers that have that group."""
    return [fmean(rate for rate in group if rate is not None) for group in zip_longest(*rates)]
