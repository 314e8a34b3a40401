"""Gossip topologies: which worker sends to which, at which step, and with which weight.

One step of gossip is ``x <- W x``, where ``W[i, j]`` is the weight of worker j's model in worker i's mix. The columns
of the mixing matrix W sum to one, so the sum over all workers does not change. If the rows sum to one as well (W is
*doubly stochastic*), plain gossip reaches the mean. Otherwise the mean needs push-sum.

=====================  ========================================================  ================================
name                   at every step, a worker sends to                          workers
=====================  ========================================================  ================================
ring                   both neighbours                                           any number
torus                  its four neighbours on the most nearly square grid        not a prime number
hypercube              the ranks that differ from its own in one bit             a power of two
complete               all others                                                any number
star                   worker 0, which sends to all others                       any number
exponential            rank + 1, 2, 4, ...                                       any number
one_peer_exponential   one of these: rank + 2^(step mod ceil(log2 n))            any number
bipartite_exponential  one partner, odd with even, at hops 1, -1, 3, -3, 5, ...  an even number
random_matching        one random partner, redrawn at every step                 any number; if odd, one has none
=====================  ========================================================  ================================

With a single worker, every topology is the identity.

Example:
    >>> from lightning_slowmo import topology
    >>> topology.make("ring").on(workers=4).weights(step=0)[0].round(3)
    array([0.333, 0.333, 0.   , 0.333])
    >>> topology.make("one_peer_exponential").on(workers=8).exchange(rank=0, step=2)
    Exchange(self_weight=0.5, sends=((4, 0.5),), receives=((4, 0.5),))

References:
    Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", 2019 (arXiv:1811.10792): push-sum and the
    exponential graphs. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", 2017
    (arXiv:1705.09056): the ring. Xiao and Boyd, "Fast Linear Iterations for Distributed Averaging", 2004: Metropolis
    weights. Boyd et al., "Randomized Gossip Algorithms", 2006: random pairs.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from lightning_slowmo.checks import check_choice


def _powers(n: int) -> list[int]:
    """Return 1, 2, 4, ... below n."""
    return [2**k for k in range((n - 1).bit_length())]


def _columns(n: int) -> int:
    """Return the longer side of the most nearly square grid of n workers, which is n for a prime."""
    return next(c for c in range(1, n + 1) if n % c == 0 and c * c >= n)


def _torus(n: int, i: np.ndarray, j: np.ndarray) -> list[np.ndarray]:
    """Connect neighbours in a row of c workers, and workers c ranks apart, which are neighbours in a column."""
    c = _columns(n)
    return [(i // c == j // c) & np.isin((i - j) % c, (1, c - 1)) | np.isin((i - j) % n, (c, n - c))]


def _bipartite_exponential(n: int, i: np.ndarray, j: np.ndarray) -> list[np.ndarray]:
    """Pair odd ranks r with r + 1, r - 1, r + 3, r - 3, r + 5, r - 5, r + 9, ..., with each partner once a period."""
    lengths = [1] + [1 + power for power in _powers(n)[1:]]
    hops = dict.fromkeys(hop % n for length in lengths for hop in (length, -length))
    return [np.where(j % 2, i - j, j - i) % n == hop for hop in hops]


# For each step of a period: whether worker j of n sends to worker i. The diagonal is not used.
_GRAPHS: dict[str, Callable[[int, np.ndarray, np.ndarray], list[np.ndarray]]] = {
    "ring": lambda n, i, j: [np.isin((i - j) % n, (1, n - 1))],
    "torus": _torus,
    "hypercube": lambda n, i, j: [np.isin(i ^ j, _powers(n))],
    "complete": lambda n, i, j: [i != j],
    "star": lambda n, i, j: [i * j == 0],
    "exponential": lambda n, i, j: [np.isin((i - j) % n, _powers(n))],
    "one_peer_exponential": lambda n, i, j: [(i - j) % n == hop for hop in _powers(n)],
    "bipartite_exponential": _bipartite_exponential,
}
# The numbers of workers that a graph can connect, if not any.
_SIZES: dict[str, tuple[str, Callable[[int], bool]]] = {
    "torus": ("a number that is not prime (4, 6, 8, 9, ...)", lambda n: _columns(n) < n),
    "hypercube": ("a power of two", lambda n: n & (n - 1) == 0),
    "bipartite_exponential": ("an even number", lambda n: n % 2 == 0),
}
NAMES = (*_GRAPHS, "random_matching")


def _mix(edges: np.ndarray, mixing: str) -> np.ndarray:
    """Return the mixing matrix W of a graph in which worker j sends to worker i where ``edges[i, j]``."""
    eye = np.eye(len(edges))
    edges = edges & (eye == 0)
    degree = edges.sum(axis=0)
    if mixing == "uniform":
        return (edges + eye) / (degree + 1)
    if (edges != edges.T).any():
        raise ValueError("mixing='metropolis' needs an undirected graph: use mixing='uniform' for a directed one")
    W = edges / (np.maximum.outer(degree, degree) + 1)
    return W + np.diag(1 - W.sum(axis=0))


class Exchange(NamedTuple):
    """The sends and receives of one worker at one step.

    Attributes:
        self_weight: The weight of its own model that the worker keeps.
        sends: ``(peer, weight)`` for every peer that it sends to: the weight of this worker's model in the peer's mix.
        receives: ``(peer, weight)`` for every peer that it receives from: the weight of the peer's model in its own
            mix.
    """

    self_weight: float
    sends: tuple[tuple[int, float], ...]
    receives: tuple[tuple[int, float], ...]


class Rounds:
    """The mixing matrices of a fixed number of workers; created by :meth:`Topology.on`.

    Attributes:
        period: The number of steps after which the weights repeat, or None if they are random.
        doubly_stochastic: Whether the rows of all matrices sum to one, as the columns do.
    """

    def __init__(self, matrices: np.ndarray, seed: int | None = None) -> None:
        self._matrices, self._seed = matrices, seed
        self.period = len(matrices) if seed is None else None
        self.doubly_stochastic = np.allclose(matrices.sum(axis=2), 1, rtol=0, atol=1e-6)

    def weights(self, step: int = 0) -> np.ndarray:
        """Return the mixing matrix W of a step."""
        if self._seed is None:
            return self._matrices[step % len(self._matrices)]
        # All workers must draw the same pairs: numpy's raw bit stream is stable across versions; its shuffles are not.
        bits = np.random.PCG64(np.random.SeedSequence(self._seed, spawn_key=(step,))).random_raw(len(self._matrices[0]))
        pair = np.argsort(np.argsort(bits)) // 2
        return _mix(np.equal.outer(pair, pair), "uniform")

    def exchange(self, rank: int, step: int = 0) -> Exchange:
        """Return a worker's sends and receives at a step, ordered by peer rank."""
        W = self.weights(step)
        sends, receives = (
            tuple((peer, weights.item(peer)) for peer in weights.nonzero()[0].tolist() if peer != rank)
            for weights in (W[:, rank], W[rank])
        )
        return Exchange(float(W[rank, rank]), sends, receives)


@dataclass(frozen=True)
class Topology:
    """A communication graph for a number of workers that is not yet known; created by :func:`make`.

    Attributes:
        graph: One of :data:`NAMES`, or the mixing matrices of a period.
        mixing: How a named graph is weighted.
        seed: The seed of ``random_matching``.
    """

    graph: str | tuple[tuple[tuple[float, ...], ...], ...]
    mixing: str = "uniform"
    seed: int = 0

    def on(self, workers: int) -> Rounds:
        """Return the mixing matrices for a number of workers.

        Raises:
            ValueError: The topology cannot connect that many workers, or ``mixing="metropolis"`` and the graph is
                directed.
        """
        if workers == 1:
            return Rounds(np.ones((1, 1, 1)))
        if isinstance(self.graph, tuple):
            if workers != len(self.graph[0]):
                raise ValueError(f"this topology connects {len(self.graph[0])} workers, not {workers}")
            return Rounds(np.array(self.graph))
        if self.graph == "random_matching":
            return Rounds(np.eye(workers)[None], self.seed)
        sizes, fits = _SIZES.get(self.graph, ("at least one", bool))
        if not fits(workers):
            raise ValueError(f"{self.graph} cannot connect {workers} workers: it needs {sizes}")
        graphs = _GRAPHS[self.graph](workers, *np.indices((workers, workers)))
        return Rounds(np.array([_mix(edges, self.mixing) for edges in graphs]))


def make(topology: Any, mixing: str = "uniform", seed: int = 0) -> Topology:
    """Return the topology for a name, a graph or a mixing matrix.

    Args:
        topology: One of :data:`NAMES`, a networkx graph, a mixing matrix, or a sequence of graphs or matrices to use in
            turn. An edge from j to i means that worker j sends to worker i. Nodes that are whole numbers are ranks in
            their order, also as text; others are numbered in the order of the graph. A :class:`Topology` is returned
            as it is.
        mixing: How a graph is weighted; a matrix has its own weights. ``"uniform"``: each worker gives equal weights to
            its peers and itself, 1 / (degree + 1). ``"metropolis"``: 1 / (max(degree i, degree j) + 1), which is doubly
            stochastic on every undirected graph.
        seed: The seed of ``random_matching``, whose pairs depend only on the seed and the step.

    Raises:
        ValueError: The name or ``mixing`` is unknown, the weights are not a mixing matrix, or the graph is not
            connected.
    """
    check_choice("mixing", mixing, ("uniform", "metropolis"))
    if isinstance(topology, Topology):
        return topology
    if isinstance(topology, str):
        if topology not in NAMES:
            raise ValueError(f"unknown topology {topology!r}: choose one of {', '.join(NAMES)}")
        return Topology(topology, mixing, seed)
    parts = [topology] if hasattr(topology, "nodes") else topology
    parts = np.asarray(parts) if hasattr(parts, "__array__") else parts  # a DataFrame iterates over its column names
    parts = [_mix(_adjacency(part), mixing) if hasattr(part, "nodes") else part for part in parts]
    matrices = np.array(np.stack(parts), dtype=float, ndmin=3)
    n, sums = matrices.shape[-1], matrices.sum(axis=1, keepdims=True)
    if not (
        matrices.shape[1:] == (n, n)
        and (matrices >= 0).all()
        and (matrices.diagonal(axis1=1, axis2=2) > 0).all()
        and np.allclose(sums, 1, rtol=0, atol=1e-6)
    ):
        raise ValueError(
            "a mixing matrix must be square, with a positive diagonal, no negative numbers, and columns that sum to "
            f"one (W[i, j] is the weight of worker j's model in worker i's mix), got\n{matrices}\n"
            f"whose columns sum to {sums.ravel()}"
        )
    edges = np.asarray(matrices.any(axis=0))
    for unreachable, reason in (
        (_unreachable(edges), "worker 0 does not reach worker {}"),
        (_unreachable(edges.T), "worker {} does not reach worker 0"),
    ):
        if len(unreachable):
            raise ValueError(f"the graph must be connected: {reason.format(unreachable[0])}")
    matrices += np.eye(n) * (1 - sums)  # float32 columns do not sum to exactly one, so the mean would drift
    return Topology(tuple(tuple(map(tuple, matrix)) for matrix in matrices.tolist()))


def freeze(config: Any) -> None:
    """Validate ``config.topology``, and replace a graph or matrix by a hashable, printable :class:`Topology`."""
    graph = make(config.topology, config.mixing)
    if not isinstance(config.topology, str):
        object.__setattr__(config, "topology", graph)


def _unreachable(edges: np.ndarray) -> np.ndarray:
    """Return the workers that cannot be reached from worker 0."""
    unreachable, frontier = np.arange(len(edges)) > 0, np.zeros(1, dtype=int)
    while len(frontier):
        frontier = np.flatnonzero(edges[:, frontier].any(axis=1) & unreachable)
        unreachable[frontier] = False
    return np.flatnonzero(unreachable)


def _adjacency(graph: Any) -> np.ndarray:
    """Return the boolean matrix whose entry [i, j] says whether worker j sends to worker i in a networkx graph."""
    import networkx as nx

    if len({weight for *_, weight in graph.edges(data="weight", default=1)}) > 1:
        raise ValueError(
            "the graph's edges have different weights, but only its connections can be used: give a mixing matrix "
            "instead, or the graph without weights"
        )
    numbers = all(str(node).isdecimal() for node in graph)
    return nx.to_numpy_array(graph, sorted(graph, key=int) if numbers else list(graph), weight=None).T > 0
