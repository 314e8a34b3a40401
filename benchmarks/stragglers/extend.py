"""Extends the measurements to more workers by computation."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from scipy.optimize import nnls

from lightning_slowmo import Gossip, Lean, NoLoCo, SQuARM, topology
from lightning_slowmo.costs.model import HIDDEN
from lightning_slowmo.plan import written


def _graph(algorithm: Any) -> topology.Topology | None:
    """Return the graph of an algorithm that gossips."""
    if isinstance(algorithm, NoLoCo):
        return topology.make("random_matching", seed=algorithm.seed)
    gossips = isinstance(algorithm, Gossip | SQuARM) or getattr(algorithm, "transport", None) == "gossip"
    return topology.make(algorithm.topology, algorithm.mixing) if gossips else None


def _pattern(name: str, workers: int) -> tuple[int, int, Callable[[int], np.ndarray]]:
    """Return a strategy's steps per sync, the syncs for which a message is in flight, and who waits for whom."""
    algorithm: Any = None if name == "ddp" else written(name)
    everyone = np.ones((workers, workers), dtype=bool)
    if isinstance(algorithm, Lean):  # each fragment is in flight until the next one is sent
        return int(HIDDEN["lean"]), 1, lambda _: everyone
    every, delay = getattr(algorithm, "sync_every", 1), int(getattr(algorithm, "overlap_steps", 0))
    if (graph := _graph(algorithm)) is None:
        return every, delay, lambda _: everyone
    rounds = graph.on(workers)
    return every, delay, lambda sync: rounds.weights(sync) > 0


def time_under_stalls(name: str, sleeps: np.ndarray, first_step: int = 0) -> float:
    """Return the workers' mean time over their mean sleep, if each waits only for the messages that it needs.

    Args:
        name: a strategy.
        sleeps: the seconds of each step, in a column for each worker.
        first_step: the number of steps before these, which take no time.
    """
    workers = sleeps.shape[1]
    every, delay, waits_for = _pattern(name, workers)
    now, sent_at = np.zeros(workers), []
    for step, seconds in enumerate([*np.zeros((first_step, workers)), *sleeps], 1):
        now = now + seconds
        if step % every == 0:
            sent_at.append(now)
            if (due := len(sent_at) - 1 - delay) >= 0:
                now = np.maximum(now, (waits_for(due) * sent_at[due]).max(1))
    return float(now.mean() / sleeps.sum(0).mean())


def bytes_per_step(name: str, measured: Mapping[int, float], workers: Sequence[int]) -> list[float]:
    """Fit a payload and a cost for each further worker to the measured bytes, and return the fit at these numbers.

    The payload of gossip is constant, and an all-reduce's is proportional to (n - 1) / n.
    """
    gossips = name != "ddp" and _graph(written(name)) is not None

    def terms(sizes: Sequence[int]) -> np.ndarray:
        return np.array([[1 if gossips else (n - 1) / n, n - 1] for n in sizes], dtype=float)

    factors, _ = nnls(terms([*measured]), [*measured.values()])
    return (terms(workers) @ factors).tolist()
