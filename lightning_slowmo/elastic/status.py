"""The parts of an elastic worker's status that describe its model, and what a quorum concludes from them.

Elastic workers take different numbers of steps, and may freeze layers at different times. The statuses of a quorum's
members determine each one's weight in the average, and which tensors the algorithm can sync as usual.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any
from zlib import crc32

from torch import Tensor

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.elastic.state import named_parameters
from lightning_slowmo.engine.membership.agreement import mean_rates
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import shift_weight_copies
from lightning_slowmo.runtime.base import Runtime, average

Status = Mapping[str, Any]
"""What a worker sends to the rendezvous server before a sync, and what the server forwards to the quorum."""

FROZEN, PARTLY_TRAINED = -1, -2
"""Layout codes of a parameter that was not trained in this period, and of one that was frozen or unfrozen in it."""


def signature(replica: Replica) -> dict[str, Any]:
    """Return the settings that all workers of a run must share, under the names that error messages use."""
    optimizers = []
    for optimizer in replica.optimizers:
        numbers = (f"{k}={v}" for k, v in optimizer.defaults.items() if isinstance(v, (int, float, tuple)))
        optimizers += [type(optimizer).__name__, *numbers]
    return {
        "model": crc32(repr([list(p.shape) for p in named_parameters(replica).values()]).encode()),
        "algorithm": re.sub(r" at 0x\w+", "", repr(replica.adapt(replica.given))),
        "number of processes": replica.workers.processes,
        "number of optimizers": len(replica.runtimes),
        "optimizer": " | ".join(optimizers),
    }


def describe_runtime(replica: Replica, runtime: Runtime) -> dict[str, Any]:
    """Return the status of one optimizer's runtime. Parameters are given by their positions."""
    parameters = [*enumerate(named_parameters(replica).values())]
    stepped = set(runtime.stepped_parameters() if runtime.stepped else ())
    return {
        "counts": [[part.steps_since_sync, part.period, part.epoch] for part in runtime.with_bases()],
        "rates": runtime.local_rates(),
        "equal": runtime.parameters_identical,
        "overwritten": [position for position, p in parameters if p in runtime.overwritten],
        "stepped": [position for position, p in parameters if p in stepped],
    }


def is_due(runtime: Status, sync_all: bool) -> bool:
    """Return whether one member's runtime needs a sync. Without local steps, a sync would repeat the outer momentum."""
    return bool(runtime["overwritten"]) or (not runtime["equal"] and (sync_all or runtime["counts"][-1][0] > 0))


def merge_runtime(replica: Replica, runtime: Runtime, statuses: Sequence[Status], steps: int) -> None:
    """Give a runtime the same counters on all members, such that it is due."""
    for level, part in enumerate(runtime.with_bases()):
        steps_since_sync, period, part.epoch = map(max, zip(*(s["counts"][level] for s in statuses), strict=True))
        part.merge_progress(steps, steps_since_sync, period)
    if not runtime.due():  # every member has arrived early, or the period of another optimizer has ended
        runtime.merge_progress(steps, runtime.period, runtime.period)
    runtime.rates = mean_rates(status["rates"] for status in statuses)[: len(runtime.optimizer.param_groups)]
    parameters = [*named_parameters(replica).values()]
    runtime.mark_overwritten((parameters[i] for s in statuses for i in s["overwritten"]), agreed=True)


def merge_trained(replica: Replica, members: Sequence[Status]) -> None:
    """Sync the parameters that any member has trained, except those that this worker has frozen and not trained."""
    named = named_parameters(replica)
    parameters = [*named.values()]
    replica.trained.add(named[name] for member in members for name in member["buffers"] if name in named)
    for index, runtime in enumerate(replica.runtimes):
        anywhere = {parameters[i] for member in members for i in member["runtimes"][index]["stepped"]}
        own = [p for p in runtime.stepped_parameters() if p in anywhere or not anywhere]
        runtime.merge_stepped(joining := [p for p in runtime.own_parameters() if p in anywhere and p.requires_grad])
        runtime.set_synced([*dict.fromkeys(own + joining)])


def shares(members: Sequence[Status], progress: Iterable[int]) -> list[float]:
    """Return each member's weight in an average, 1 on average: its ``weight`` times its local steps."""
    weights = [member["weight"] for member in members]
    products = [weight * steps for weight, steps in zip(weights, progress, strict=True)]
    chosen = next((values for values in (products, weights) if any(values)), [1.0] * len(members))
    return [len(members) * value / sum(chosen) for value in chosen]


def layout(replica: Replica, trained_alone: Iterable[Tensor] = ()) -> list[int]:
    """Return a code for each parameter: its optimizer and group if it was trained throughout this period.

    Args:
        replica: this worker's state.
        trained_alone: the parameters that were trained in the earlier periods of an outage.
    """
    codes = dict.fromkeys(trained_alone, PARTLY_TRAINED)
    for number, runtime in enumerate(replica.runtimes):
        synced, stepped = set(runtime.synced), set(runtime.stepped_parameters())
        codes |= dict.fromkeys(synced | stepped, PARTLY_TRAINED)
        for index, group in enumerate(runtime.own_groups()):
            throughout = (p for p in group if p in synced and (p in stepped or p.requires_grad))
            codes |= dict.fromkeys(throughout, index * len(replica.runtimes) + number)
    return [codes.get(p, FROZEN) for p in named_parameters(replica).values()]


def irregular_parameters(replica: Replica, members: Sequence[Status]) -> dict[Tensor, tuple[bool, ...]]:
    """Return the parameters that not all members have trained alike, each with the members that have trained it."""
    rows = zip(named_parameters(replica).values(), *(member["layout"] for member in members), strict=True)
    irregular = ((p, codes) for p, *codes in rows if len(set(codes)) > 1 or codes[0] == PARTLY_TRAINED)
    return {p: tuple(code != FROZEN for code in codes) for p, codes in irregular}


def average_irregular(
    quorum: Workers, replica: Replica, members: Sequence[Status], irregular: Mapping[Tensor, tuple[bool, ...]]
) -> None:
    """Collective: average each irregular parameter exactly, over the members that have trained it."""
    with ExitStack() as stack:
        if irregular:
            for runtime in replica.runtimes:
                stack.enter_context(shift_weight_copies(runtime))
        for trained in dict.fromkeys(irregular.values()):
            quorum.shares = shares(
                members, (max(1, m["steps_since_sync"]) * t for m, t in zip(members, trained, strict=True))
            )
            average(quorum, [[p for p in irregular if irregular[p] == trained]])
