"""Cost model: what each preset sends and computes, and the resulting step time. Does not import torch.

For ``quantized`` on GPUs, it counts each bucket's Triton kernels and collectives, on nodes of eight. Their exchange
within the node overlaps with the link, so the slower of the two counts in full, and the faster for one bucket. For the
other strategies, that exchange is a part of a worker's step time.

With T the step time of a single worker plus its share of the syncs' computation, and h the steps that overlap with
communication, a step takes::

    T + max(0, 8 * bytes per step / bandwidth + (round trips * latency - h T) / steps between syncs)
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf, log2
from typing import Any, Literal, NamedTuple

from lightning_slowmo.costs.bucket_sizes import bucket_numel
from lightning_slowmo.costs.period_tuner import Timing, choose, sync_interval

EXCHANGES: dict[str, Callable[[int], tuple[float, float]]] = {
    "all-reduce": lambda n: (2 * (n - 1), 2 * (n - 1) / n),
    "two-shot": lambda n: (2 * min(1, n - 1), 2 * (n - 1) / n),
    "all-gather": lambda n: (min(1, n - 1), n - 1),
    "one peer": lambda n: (min(1, n - 1), min(1, n - 1)),
    "two peers": lambda n: (min(1, n - 1), min(2, n - 1)),
}
"""For n workers: the number of sequential messages, and the number of payloads that a worker sends."""

SIXTEEN_BITS = "ddp_16bit"
"""The row of DDP with torch's hook for bfloat16 or float16."""

ROWS = {
    "ddp": (1, "all-reduce", 4.0, 0.0),
    SIXTEEN_BITS: (1, "all-reduce", 2.0, 0.0),
    "allreduce": (1, "all-reduce", 4.0, 0.0),
    "quantized": (1, "two-shot", 0.531, 0.0),
    "quantized_2bit": (1, "two-shot", 0.297, 0.0),
    "local_sgd": (12, "all-reduce", 4.0, 0.0),
    "slowmo": (12, "all-reduce", 4.0, 2.0),
    "bmuf": (50, "all-reduce", 4.0, 2.0),
    "diloco": (30, "all-reduce", 4.0, 2.0),
    "muloco": (30, "all-reduce", 4.0, 2.0),
    "iso_loco": (4, "two-shot", 0.508, 2.25),
    "lean": (24, "two-shot", 0.383, 2.83),
    "lean_auto": (2, "two-shot", 0.383, 3.5),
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
    "choco_sgd": (1, "two peers", 0.125, 2.0),
    "sparq_sgd": (2, "two peers", 0.125, 2.0),
    "squarm_sgd": (2, "two peers", 0.125, 2.0),
    "apmsqueeze": (1, "two-shot", 0.125, 1.25),
    "sketched_sgd": (1, "all-reduce", 0.56, 2.0),
    "sensed_sgd": (1, "two-shot", 0.252, 0.0),
    "dq_sgd": (1, "all-gather", 1.008, 0.0),  # at most: its bits depend on the gradients
}
"""Per preset: steps between exchanges, kind of exchange, payload bytes per parameter, and extra memory in float32
copies of the parameters (beyond weights, gradients and the inner optimizer's state)."""

TRAFFIC = {name: row[:3] for name, row in ROWS.items()}
KEPT = {name: row[3] for name, row in ROWS.items()}

COMPUTATION = {
    "allreduce": (2.2, 5, 11),
    "quantized": (5.1, 10, 96),
    "quantized_2bit": (5.1, 11, 204),
    "local_sgd": (8.8, 9, 11),
    "lean": (8.0, 25, 91),
    "lean_auto": (8.7, 28, 89),
    "slowmo": (9.2, 12, 26),
    "bmuf": (9.8, 10, 26),
    "diloco": (6.5, 12, 29),
    "muloco": (10.2, 13, 29),
    "iso_loco": (15.1, 55, 129),
    "noloco": (6.9, 27, 37),
    "sparse_loco": (11.1, 105, 83),  # 74 ns with divide_by="workers", times 1.4 as measured on another CPU
    "des_loc": (5.3, 6, 18),
    "sgp": (3.3, 4, 9),
    "osgp": (3.1, 6, 13),
    "dpsgd": (5.1, 6, 15),
    "slowmo_sgp": (2.8, 4, 9),
    "slowmo_osgp": (2.9, 6, 13),
    "slowmo_dpsgd": (3.0, 7, 15),
    "qprsgd": (8.1, 11, 57),
    "qprsgd_gossip": (5.4, 9, 51),
    "choco_sgd": (7.0, 7, 33),
    "sparq_sgd": (8.8, 10, 39),
    "squarm_sgd": (9.2, 10, 39),
    "apmsqueeze": (6.5, 14, 69),
    "sketched_sgd": (10.1, 58, 112),
    "sensed_sgd": (15.2, 201, 290),
    "dq_sgd": (6.8, 37, 63),
}
"""Per preset, from ``benchmarks.compute.sync_cost``: the ms of a sync regardless of its size; the ns per parameter and
period on one core of a 2 GHz Xeon, with the fused kernels; and how often the plain kernels pass over the model in
a period. The rows of ``quantized`` are those of simulated workers, which have no buckets."""

HOOKS = "quantized", "quantized_2bit"
"""The rows of the quantized all-reduce. On a GPU, both have about the same launches and memory traffic."""

GPU_BYTES_PER_SECOND = 1e12
"""The memory bandwidth for which a GPU's cost is estimated."""

_LAUNCH, _COLLECTIVE = 15e-6, 40e-6
"""The seconds that a GPU's host is assumed to take for launching a kernel, and a collective."""

_HOOK_ON_GPU = {"nodes": (5, 4, 18), "shards": (3, 2, 11)}
"""The Triton kernels and the collectives of ``quantized`` per bucket, and their bytes of memory traffic per parameter.
Nodes are taken to have several GPUs, which first reduce among themselves. For shards, FSDP2 has done that."""

_INTERCONNECTS = {"pcie": ("PCIe", 80e9), "nvlink": ("NVLink", 800e9)}
"""The name of each connection between a node's GPUs, and the bits per second that a GPU is assumed to send over it in
an all-to-all. NVLink's figure is below its peak, since the hook's groups have only four channels."""

_GPUS_PER_NODE = 8
"""The GPUs that a node is assumed to have."""

_BUCKET_COPIES = 16
"""The bytes of memory traffic per parameter for copying the gradients into their buckets and back."""

_CONVERSION_PASSES = 4
"""The float32 passes over the model in which torch's 16-bit hook converts, divides and restores the gradients."""

_HOOK_ON_CPU = 2e-3, 10e-9, 0.42
"""The seconds per bucket and per parameter that ``quantized`` takes beyond its kernels on a 2 GHz Xeon, and the largest
share of a step that its passes over the parameters take: a step makes such passes too, so a short one shows a fast CPU.
They are fitted to the step times of three machines in ``recipes/results/speed``."""

_PAYLOAD_OF_8_BITS = 66 / 64
"""The bytes per parameter of ``Quantized(bits=8)``: 64 elements share a scale of two bytes."""

RESIDUALS = 0.75
"""The most memory that error feedback adds to ``quantized``, in float32 copies of the parameters."""

PEAK = {"ddp": 5.0, "quantized": 5.6, "slowmo": 7.6, "lean": 10.0}
"""A GPU's peak over a whole run in copies of the parameters, from ``benchmarks.memory``: float32, Adam, two workers."""

HIDDEN = {
    "ddp": 0.6,
    "quantized": 0.55,
    "quantized_2bit": 0.55,
    "lean": 2.0,
    "lean_auto": 2.0,
    "osgp": 1.0,
    "slowmo_osgp": 1.0,
    "dpsgd": 1.0,
    "slowmo_dpsgd": 1.0,
}
"""Steps of computation that overlap with communication; for DDP and its hook, the backward pass's part of a step."""

IN_BACKGROUND = [name for name in HIDDEN if name not in ("ddp", *HOOKS)]
"""The presets whose messages a background thread sends over gloo, also where the others use NCCL."""

PARTS = {"lean": 12}
"""Number of fragments, for presets that sync one fragment at a time."""

AT_FIRST = {"lean": (6, 1200)}
"""Initial period, and the step at which the period of the table is reached."""

RECOMMENDED = "lean"
"""The preset with local steps to try first; :doc:`choosing` says why."""

INITIAL_WINDOW, LARGEST_WINDOW = 14_480, 2 * 2**20
"""The bytes in flight on a connection: after a pause, when TCP restarts its slow start, and at most."""

DDP_BUCKET = 25 * 2**20
"""The bytes of gradients that DDP collects before it launches an all-reduce."""


class Cost(NamedTuple):
    """The seconds that a worker computes for each sync, and for each parameter in each period."""

    per_sync: float
    per_parameter: float

    def per_step(self, params: float, every: float, between: float) -> float:
        """Return the seconds per step, given the steps of a period and those between two syncs."""
        return self.per_parameter * params / every + self.per_sync / between


FREE = Cost(0.0, 0.0)


def costs_on(
    device: Literal["cpu", "gpu"], params: float = 1, sharded: bool = False, step: float = inf, touched: float = 1.0
) -> dict[str, Cost]:
    """Return each preset's cost: measured for a CPU, and estimated for a GPU. DDP gets that of ``allreduce``.

    The cost of ``quantized`` depends on the number of a process's parameters, on whether they are shards, and on a
    CPU also on the seconds of a step. It quantizes only the ``touched`` share of the parameters, which leaves out the
    rows of embedding tables that have no gradient.
    """
    costs = {
        name: Cost(ms / 1e3, ns / 1e9 if device == "cpu" else 4 * passes / GPU_BYTES_PER_SECOND)
        for name, (ms, ns, passes) in COMPUTATION.items()
    }
    hooks = {name: _hook_cost(name, device, params, sharded, step, touched) for name in HOOKS}
    return {"ddp": costs["allreduce"], SIXTEEN_BITS: in_16_bits(costs["allreduce"]), **costs, **hooks}


def in_16_bits(ddp: Cost) -> Cost:
    """Return the cost of DDP with torch's 16-bit hook, given that of DDP."""
    return Cost(ddp.per_sync, ddp.per_parameter * (1 + _CONVERSION_PASSES / COMPUTATION["allreduce"][2]))


def _hook_cost(
    name: str,
    device: Literal["cpu", "gpu"],
    params: float,
    sharded: bool,
    step: float,
    touched: float,
    kernels: float | None = None,
) -> Cost:
    """Return the cost of one of :data:`HOOKS`; on a CPU optionally with its ``kernels``' seconds per parameter."""
    per_sync, buckets = COMPUTATION["allreduce"][0] / 1e3, hook_buckets(params, device)
    if device == "gpu":
        launches, collectives, traffic = _HOOK_ON_GPU["shards" if sharded else "nodes"]
        per_bucket = launches * _LAUNCH + collectives * _COLLECTIVE
        return Cost(per_sync + per_bucket * buckets, (_BUCKET_COPIES + touched * traffic) / GPU_BYTES_PER_SECOND)
    (per_bucket, rest, share), expected = _HOOK_ON_CPU, COMPUTATION["quantized"][1] / 1e9
    scale = min(1.0, share * step / ((rest + expected) * params))
    kernels = scale * COMPUTATION[name][1] / 1e9 if kernels is None else kernels
    return Cost(per_sync + per_bucket * buckets, scale * rest + touched * kernels)


def hidden_by_ddp(params: float) -> float:
    """Return the fraction of a step that overlaps with DDP's all-reduces: the backward pass after one full bucket."""
    return HIDDEN["ddp"] * max(0.0, 1 - DDP_BUCKET / (4 * params))


def hook_buckets(params: float, device: Literal["cpu", "gpu"] = "gpu") -> float:
    """Return the buckets that ``quantized`` all-reduces in a step; a GPU sends them one after another."""
    return -(-params // bucket_numel(params, "cuda" if device == "gpu" else "cpu"))


def _hook_arguments(params: float, sent: float, workers: int, node_bandwidth: float | None) -> dict[str, Any]:
    """Return the keyword arguments of :func:`seconds` for ``quantized``.

    The GPUs of a node scatter their gradients in float32, and gather the quantized means.
    """
    within_node = 0.0
    if node_bandwidth is not None and workers > 1:
        means = sent / EXCHANGES["two-shot"](workers)[1]
        within_node = 8 * (4 * params + means) * (1 - 1 / _GPUS_PER_NODE) / node_bandwidth
    return {"waves": hook_buckets(params), "within_node": within_node}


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
    fragments: float = 1,
    streamed: bool = False,
    *,
    waves: float | None = None,
    within_node: float = 0.0,
) -> float:
    """Estimate the step time in seconds, with gloo and Linux's default TCP settings.

    Args:
        step: compute time of a step, in seconds.
        sent: bytes that a worker sends per step.
        messages: number of sequential messages in an exchange.
        every: steps between exchanges.
        hidden: steps of computation that overlap with an exchange.
        params: number of parameters.
        workers: number of workers.
        bandwidth: bandwidth of each worker's link, in bits per second.
        latency: round-trip time, in seconds.
        fragments: the number of fragments, of which an exchange sends one.
        streamed: whether the algorithm is streamed, and so does not wait for control messages.
        waves: the parts of an exchange that follow one another; by default, two of the engine's buckets are one part.
        within_node: the seconds of an exchange within a node, whose waves overlap with those between the nodes.
    """
    waves = waves or -(-params // fragments // 2**23)
    connections = max(1, workers - 1) if messages == 2 else 1  # a two-shot all-reduce sends to all workers at once
    per_connection, sending = sent * every / connections, 8 * sent / bandwidth
    exchange = max(every * sending + waves * messages * latency, per_connection / LARGEST_WINDOW * latency)
    if every > 1 and messages:
        window = min(per_connection / messages, bandwidth / 8 * latency / connections, LARGEST_WINDOW)
        slow_start = log2(max(1.0, window / INITIAL_WINDOW))  # the window doubles in each round trip
        control = 0 if streamed else 1
        exchange += (slow_start + control) * latency
    exchange = max(exchange, within_node) + min(exchange, within_node) / waves
    return max(step + max(0.0, exchange - hidden * step) / every, sending)


def plan(
    params: float,
    step: float,
    workers: int,
    bandwidth: float,
    latency: float,
    sync_every: float | None = None,
    counted: Mapping[str, float] | None = None,
    at_first: bool = False,
    costs: Mapping[str, Cost] | None = None,
    *,
    node_bandwidth: float | None = None,
    bits: int = 4,
    per_parameter: Mapping[str, float] | None = None,
    touched: float = 1.0,
    names: Iterable[str] = TRAFFIC,
) -> dict[str, dict[str, float]]:
    """Estimate each preset's step time and bytes sent per worker and step, fastest first.

    ``sync_every`` overrides default periods of 12 steps or more, ``counted`` overrides the bytes per step with measured
    ones, and ``at_first`` uses the initial periods. ``costs``, such as those of :func:`costs_on`, are added to
    ``step``; leave them out if that contains the syncs' computation. With a ``node_bandwidth``, workers are nodes of
    eight GPUs, each of which sends that many bits per second to the others. It counts only for ``quantized``: DDP's
    all-reduce within a node is a part of ``step``. ``bits`` are those of ``quantized``, ``per_parameter`` overrides
    the payload bytes per parameter, ``touched`` is as in :func:`costs_on`, and ``names`` are the presets to estimate.
    See :func:`seconds` for the other arguments.

    Example:
        >>> plan(1e6, step=0.1, workers=2, bandwidth=32e6, latency=0)["slowmo"]
        {'step': 0.183..., 'sent': 333333.3...}
    """
    rows, link = {}, (params, workers, bandwidth, latency)
    for name in names:
        default, exchange, payload = TRAFFIC[name]
        every = sync_every if sync_every and default >= 12 else default
        if at_first and name in AT_FIRST:
            every = min(every, AT_FIRST[name][0])
        messages, payloads = EXCHANGES[exchange](workers)
        between = max(1, default // PARTS[name]) if name in PARTS else every  # the same in all stages
        hidden = hidden_by_ddp(params) if name in ("ddp", SIXTEEN_BITS) else HIDDEN.get(name, 0)
        cost = costs[name] if costs and workers > 1 else FREE
        streamed = name.startswith("lean")
        if name == "quantized" and bits == 8:
            payload = _PAYLOAD_OF_8_BITS
        payload = (per_parameter or {}).get(name, payload)
        if name == "lean_auto":
            transfer = seconds(0, payloads * payload * params, messages, 1, 0, *link)
            every, hidden = choose([Timing(step, transfer, cost.per_step(params, 1, 1), messages * latency)], 0, 0)
            between = sync_interval(every, hidden)
        sent = (counted or {}).get(name, payloads * payload * params / every)
        computing = step + cost.per_step(params, every, between)
        hook = _hook_arguments(touched * params, sent, workers, node_bandwidth) if name in HOOKS else {}
        estimate = seconds(computing, sent, messages, between, hidden, *link, every / between, streamed, **hook)
        rows[name] = {"step": estimate, "sent": sent}
    return dict(sorted(rows.items(), key=lambda row: row[1]["step"]))
