"""Computes how fast gossip mixes the workers' models, and warns of a run in which they mix too rarely."""

import math
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any

import numpy as np

from lightning_slowmo.algorithms.gossip import Gossip
from lightning_slowmo.algorithms.noloco import NoLoCo
from lightning_slowmo.algorithms.qprsgd import QPRSGD
from lightning_slowmo.algorithms.slowmo import SlowMo
from lightning_slowmo.algorithms.squarm import SQuARM, suggest_consensus_step
from lightning_slowmo.compression import Sign
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.schedules import as_schedule
from lightning_slowmo.topology import Rounds, make

FEWEST_MIXINGS = 6
"""A run that lasts fewer mixing times gets the warning. This is a convention: accuracy rises gradually with them."""

SHORTEST_RUN = 100
"""A run of fewer steps is taken for a smoke test, and gets no warning."""

ASSUMED_STEPS = 10_000
"""The length of a run whose training loop does not know it."""

RANDOM_ROUNDS = 16
"""The rounds of a random topology over which its rate is computed."""


def mixing_time(algorithm: Algorithm, workers: int, segments: Sequence[int] = (10_000,)) -> float:
    """Return the steps in which gossip shrinks the slowest difference between the workers by a factor of e.

    Args:
        algorithm: the configuration. For one that does not gossip, the result is 0.
        workers: the number of workers.
        segments: the lengths of the model's tensors, on which the default consensus step depends.

    Example:
        >>> round(mixing_time(Gossip("ring"), workers=64))
        311
    """
    if isinstance(algorithm, SlowMo) and algorithm.base:
        of_base = mixing_time(algorithm.base, workers, segments)
        return min(of_base, _period(algorithm)) if algorithm.average else of_base
    if isinstance(algorithm, NoLoCo):
        pairs = make("random_matching", seed=algorithm.seed).on(workers)
        return _period(algorithm) * _rounds_to_mix(pairs, algorithm.outer_lr)
    if not isinstance(algorithm, Gossip | SQuARM | QPRSGD) or getattr(algorithm, "transport", "gossip") != "gossip":
        return 0.0
    graph = make(algorithm.topology, algorithm.mixing).on(workers)
    if isinstance(algorithm, Gossip):  # the share of a model that is in flight does not mix
        in_flight = algorithm.overlap * (1 - graph.weights().diagonal().mean())
        return (1 + float(in_flight)) * _rounds_to_mix(graph, 1.0)
    gamma = algorithm.consensus_step if isinstance(algorithm, SQuARM) else 1.0
    if gamma is None:
        gamma = suggest_consensus_step(algorithm.topology, algorithm.compressor, workers, algorithm.mixing, segments)
    return _period(algorithm) * _rounds_to_mix(graph, gamma)


def _period(algorithm: Any) -> int:
    return as_schedule(algorithm.sync_every).longest


def _rounds_to_mix(graph: Rounds, gamma: float) -> float:
    """Return the mixing time in rounds of x = x + gamma (W - I) x, from its second largest eigenvalue; at least 1."""
    gamma = min(gamma, 1.0)  # a larger one gains little before it diverges, of which SQuARM warns itself
    rounds, identity = graph.period or RANDOM_ROUNDS, np.eye(len(graph.weights()))
    matrices = (identity + gamma * (graph.weights(step) - identity) for step in reversed(range(rounds)))
    # The columns sum to one. Subtracting their mean turns the eigenvalue 1 into 0, and keeps the others.
    largest = float(np.abs(np.linalg.eigvals(reduce(np.matmul, matrices) - 1 / len(identity))).max())
    if largest > 1 - 1e-12:
        return math.inf
    return max(1.0, -rounds / math.log(largest)) if largest else 1.0


def _remedies(algorithm: Any, workers: int) -> Iterator[dict[str, Any]]:
    """Yield settings that mix faster, those that send the fewest bytes first."""
    if isinstance(algorithm, Gossip):
        yield {"topology": "one_peer_exponential", "mixing": "uniform"}
        return
    dense: dict[str, Any] = {}
    if isinstance(algorithm, SQuARM):
        yield (dense := {"consensus_step": None})
        if algorithm.compressor.share(10_000) < 1:
            yield (dense := dense | {"compressor": Sign()})
    graphs = [] if isinstance(algorithm, NoLoCo) else ["torus", "hypercube", "complete"]
    for topology in (getattr(algorithm, "topology", None), *graphs):
        connected = dense if topology is None else dense | {"topology": topology}
        if topology is None or _connects(topology, workers):
            yield connected
            yield from (connected | {"sync_every": n} for n in (12, 4, 2, 1) if n < _period(algorithm))


def _connects(topology: Any, workers: int) -> bool:
    try:
        make(topology).on(workers)
    except ValueError:
        return False
    return True


def remedy(algorithm: Algorithm, workers: int, segments: Sequence[int], longest: float) -> dict[str, Any]:
    """Return the changed settings that bring the mixing time down to ``longest`` steps; none if no such are known."""
    current: Any = algorithm
    if isinstance(algorithm, SlowMo):
        candidates = [{"base": replace(current.base, **each)} for each in _remedies(current.base, workers)]
    else:
        candidates = [*_remedies(algorithm, workers)]
    for settings in candidates:
        if mixing_time(replace(current, **settings), workers, segments) <= longest:
            return {name: value for name, value in settings.items() if value != getattr(algorithm, name)}
    return {}


def warn_of_slow_mixing(algorithm: Algorithm, workers: int, segments: Sequence[int], steps: float) -> None:
    """Warn if a run of ``steps`` optimizer steps, infinite if unknown, is too short for its gossip to mix."""
    longest = (steps if math.isfinite(steps) else ASSUMED_STEPS) / FEWEST_MIXINGS
    if steps < SHORTEST_RUN or workers == 1 or (time := mixing_time(algorithm, workers, segments)) <= longest:
        return
    if math.isinf(time):
        cause = "never shrinks a difference between them"
    else:
        length = f"this run has {steps:,.0f}" if math.isfinite(steps) else "this loop does not state its length"
        cause = (
            f"takes {time:,.0f} steps to shrink a difference between them by a factor of e, which needs a run of "
            f"{FEWEST_MIXINGS * time:,.0f} steps or more, and {length}"
        )
    settings = remedy(algorithm, workers, segments, longest)
    fix = ", ".join(f"{name}={value!r}" for name, value in settings.items()) or 'strategy="quantized" instead'
    warnings.warn(
        f"The {workers} workers mix too rarely: gossip {cause}. Their models would stay far apart, which costs "
        f"accuracy. Use {fix}.",
        stacklevel=2,
    )
