"""What each preset sends, and what a training step then takes over a link. It needs Python alone, no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping

EXCHANGES: dict[str, Callable[[int], tuple[float, float]]] = {
    "all-reduce": lambda n: (2 * (n - 1), 2 * (n - 1) / n),
    "all-gather": lambda n: (n - 1, n - 1),
    "one peer": lambda n: (min(1, n - 1), min(1, n - 1)),
    "two peers": lambda n: (min(1, n - 1), min(2, n - 1)),
}
"""For n workers: how many messages wait for one another, and how many payloads a worker sends."""

ROWS = {
    "ddp": (1, "all-reduce", 4.0, 0.0),
    "allreduce": (1, "all-reduce", 4.0, 0.0),
    "local_sgd": (12, "all-reduce", 4.0, 0.0),
    "slowmo": (12, "all-reduce", 4.0, 2.0),
    "bmuf": (50, "all-reduce", 4.0, 2.0),
    "diloco": (500, "all-reduce", 4.0, 2.0),
    "muloco": (30, "all-reduce", 4.0, 2.0),
    "iso_loco": (4, "all-reduce", 0.508, 2.25),
    "lean": (24, "all-reduce", 0.383, 3.25),
    "noloco": (50, "one peer", 4.0, 2.0),
    "sparse_loco": (30, "all-gather", 0.0198, 2.0),
    "des_loc": (64, "all-reduce", 6.0, 0.0),
    "sgp": (1, "one peer", 4.0, 0.0),
    "osgp": (1, "one peer", 4.0, 1.0),
    "dpsgd": (1, "two peers", 4.0, 1.0),
    "slowmo_sgp": (1, "one peer", 4.0, 2.0),
    "slowmo_osgp": (1, "one peer", 4.0, 3.0),
    "slowmo_dpsgd": (1, "two peers", 4.0, 3.0),
    "qprsgd": (12, "all-reduce", 0.508, 1.0),
    "qprsgd_gossip": (12, "two peers", 0.508, 2.0),
    "choco_sgd": (1, "two peers", 0.0121, 2.0),
    "sparq_sgd": (5, "two peers", 0.0121, 2.0),
    "squarm_sgd": (5, "two peers", 0.0121, 2.0),
    "apmsqueeze": (1, "all-reduce", 0.125, 1.25),
    "sketched_sgd": (1, "all-reduce", 0.56, 2.0),
    "sensed_sgd": (1, "all-reduce", 0.252, 0.0),
}
"""Of each preset: steps between two exchanges, their kind, bytes of a payload for each parameter, and how many copies
of the parameters in float32 a worker keeps beside weights, gradients and its optimizer's state."""

TRAFFIC = {name: row[:3] for name, row in ROWS.items()}
KEPT = {name: row[3] for name, row in ROWS.items()}

HIDDEN = {"ddp": 0.6, "lean": 2.0, "osgp": 1.0, "slowmo_osgp": 1.0}
"""Steps of computation during which messages travel: for DDP the share of the backward pass."""

PARTS = {"lean": 4}
"""Parts of the parameters that are exchanged in turn, for presets that do not exchange all at once."""

AT_FIRST = {"lean": (6, 1200)}
"""Steps between two exchanges when training begins, and how many steps it takes until they are those of the table."""

RECOMMENDED = "lean"
"""What to begin with; :doc:`choosing` says why."""


def seconds(
    step: float,
    sent: float,
    messages: float,
    every: float,
    hidden: float,
    params: float,
    workers: int,
    bandwidth: float,
    latency: float,
) -> float:
    """Estimate the seconds of a step.

    Args:
        step: seconds of a step of one worker alone.
        sent: bytes that a worker sends in a step.
        messages: that wait for one another in an exchange.
        every: steps between two exchanges.
        hidden: steps of computation during which an exchange travels.
        params: number of parameters.
        workers: how many.
        bandwidth: of each worker's link, in bits a second.
        latency: seconds of a short message.
    """
    waves = -(-params // 2**23)  # two buckets of 2**22 elements travel at a time
    messages = waves * messages + (workers - 1) * (every > 1)  # workers that do not meet at every step wait to meet
    return step + max(0.0, 8 * sent / bandwidth + (messages * latency - hidden * step) / every)


def plan(
    params: float,
    step: float,
    workers: int,
    bandwidth: float,
    latency: float,
    sync_every: float | None = None,
    counted: Mapping[str, float] | None = None,
    at_first: bool = False,
) -> dict[str, dict[str, float]]:
    """Estimate the seconds of a step, and the bytes that a worker sends in it, for each preset, the fastest first.

    The arguments are those of :func:`seconds`. Besides, ``sync_every`` is for presets that by default wait 12 steps or
    more, ``counted`` has the bytes that a worker sends in a step, for presets of which they are known, and ``at_first``
    asks for the steps with which training begins.

    Example:
        >>> plan(1e6, step=0.1, workers=2, bandwidth=32e6, latency=0)["slowmo"]
        {'step': 0.183..., 'sent': 333333.3...}
    """
    rows, link = {}, (params, workers, bandwidth, latency)
    for name, (usual, exchange, payload) in TRAFFIC.items():
        every = sync_every if sync_every and usual >= 12 else usual
        if at_first and name in AT_FIRST:
            every = min(every, AT_FIRST[name][0])
        messages, payloads = EXCHANGES[exchange](workers)
        between = max(1, usual // PARTS[name]) if name in PARTS else every  # a part is sent as often in all phases
        sent = (counted or {}).get(name, payloads * payload * params / every)
        rows[name] = {"step": seconds(step, sent, messages, between, HIDDEN.get(name, 0), *link), "sent": sent}
    return dict(sorted(rows.items(), key=lambda row: row[1]["step"]))
