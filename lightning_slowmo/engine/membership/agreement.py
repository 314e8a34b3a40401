"""The slow path of a sync: if a control message reports a change, the workers gather its details and merge them."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from statistics import fmean

from lightning_slowmo.communication.equal_tensors import differing_tensors
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime, average


def agree_on_parameters(replica: Replica, runtimes: Sequence[Runtime]) -> None:
    """Collective: sync the parameters that any worker trains from now on, and restart those that any has overwritten.

    A parameter that is no longer synced is averaged exactly, and so is one that has rested on any worker. One that
    some worker has not added to its optimizer yet stays local until all have.
    """
    replica.ownership.compare_outside()
    evidence = replica.trained.gather(runtimes)
    for runtime in runtimes:
        synced, trained = evidence.to_sync(runtime), evidence.trained_by(runtime)
        left = set(runtime.synced).difference(synced)
        if left or not evidence.resting.isdisjoint(runtime.synced):
            with replica.freezing.sparing(runtime):
                runtime.apply_now()
            with replica.workers.overhead():
                last = [p for p in runtime.synced if (p in left and p in trained) or p in evidence.resting]
                average(replica.workers, [differing_tensors(replica.workers, last)])
        runtime.set_synced(synced)
        runtime.merge_stepped(p for p in synced if p in evidence.stepped)
        runtime.mark_overwritten(evidence.overwritten, agreed=True)
    replica.trained.adopt(evidence)


def mean_rates(rates: Iterable[Sequence[float]]) -> list[float]:
    """Return each parameter group's mean learning rate over the workers that have that group."""
    return [fmean(rate for rate in group if rate is not None) for group in zip_longest(*rates)]
