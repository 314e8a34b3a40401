"""Functions and properties of topologies that were removed after 0.2."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import reduce
from typing import Any, NamedTuple

import numpy as np

from lightning_slowmo import topology
from lightning_slowmo.topology import Exchange, Rounds


class Traffic(NamedTuple):
    """Messages that a worker sends per step: the maximum over workers and steps, and the mean."""

    max: int
    mean: float


def matrices(schedule: Rounds) -> list[np.ndarray]:
    """Return the mixing matrices of one period, or a single one for a random topology."""
    return [schedule.weights(step) for step in range(schedule.period or 1)]


def traffic(schedule: Rounds) -> Traffic:
    """Count the messages per worker and step."""
    sent = np.array([np.count_nonzero(matrix, axis=0) - 1 for matrix in matrices(schedule)])
    return Traffic(int(sent.max()), float(sent.mean()))


def consensus_rate(schedule: Rounds) -> float:
    """Return the factor by which a step of gossip shrinks the distance of the workers from their mean."""
    parts = matrices(schedule)
    n = len(parts[0])
    if n == 1:
        return 0.0
    if schedule.period is None:  # the rate of the root-mean-square distance
        return math.sqrt(1 - (n // 2) / (n - 1))
    second = np.sort(np.abs(np.linalg.eigvals(reduce(lambda done, matrix: matrix @ done, parts))))[-2]
    return float(second ** (1 / len(parts))) if second > 1e-7 else 0.0


def validate(exchanges: Sequence[Exchange]) -> None:
    """Check that the senders and receivers of one gossip step agree.

    Raises:
        ValueError: if a worker expects a different weight than is sent, or its weights do not sum to one.
    """
    sent = {(rank, peer): weight for rank, exchange in enumerate(exchanges) for peer, weight in exchange.sends}
    awaited = {(peer, rank): weight for rank, exchange in enumerate(exchanges) for peer, weight in exchange.receives}
    for sender, receiver in sorted(sent.keys() | awaited.keys()):
        share, expected = (ends.get((sender, receiver), 0.0) for ends in (sent, awaited))
        if not math.isclose(share, expected, rel_tol=1e-6):
            raise ValueError(
                f"worker {sender} sends worker {receiver} a share of {share:.6g}, but worker {receiver} awaits one of "
                f"{expected:.6g}: do all workers have the same topology and seed?"
            )
    for rank, exchange in enumerate(exchanges):
        whole = exchange.self_weight + sum(weight for _, weight in exchange.sends)
        if abs(whole - 1) > 1e-6:
            raise ValueError(f"the shares of worker {rank} sum to {whole}, not to 1")


def mixing_matrix(graph: Any, mixing: str = "uniform") -> np.ndarray:
    """Return the mixing matrix of a networkx graph."""
    return topology.make(graph, mixing).on(len(graph)).weights()


def draw(graph: Any, workers: int, *, steps: int | None = None, figure: Any = None) -> Any:
    """Draw a topology with networkx and matplotlib, one panel a step, and return the figure."""
    import matplotlib.pyplot as plt
    import networkx as nx

    schedule = topology.make(graph).on(workers)
    steps = steps or schedule.period or 1
    figure = figure or plt.figure(figsize=(3 * steps, 3))
    for step, axes in enumerate(np.atleast_1d(figure.subplots(1, steps))):
        links = nx.from_numpy_array(schedule.weights(step).T, create_using=nx.DiGraph)
        links.remove_edges_from([*nx.selfloop_edges(links)])
        nx.draw_circular(links, ax=axes, with_labels=True, font_color="white")
        axes.set_title(f"step {step}" if steps > 1 else "")
    return figure


def add() -> None:
    """Add these functions and properties to :mod:`lightning_slowmo.topology`."""
    kinds = {
        "Named": lambda name, mixing="uniform": topology.make(name, mixing),
        "RandomMatching": lambda seed=0: topology.make("random_matching", seed=seed),
        "Custom": lambda matrices: topology.make(matrices),
    }
    functions = {"draw": draw, "mixing_matrix": mixing_matrix, "validate": validate, "Traffic": Traffic}
    for name, content in {**kinds, **functions}.items():
        setattr(topology, name, content)
    numbers = {
        "workers": lambda schedule: len(schedule.weights()),
        "traffic": traffic,
        "consensus_rate": consensus_rate,
        "spectral_gap": lambda schedule: 1 - consensus_rate(schedule),
    }
    for name, read in numbers.items():
        setattr(Rounds, name, property(read))
