import pickle
import time

import networkx as nx
import numpy as np
import pytest

from lightning_slowmo.topology import NAMES, Exchange, make

pytestmark = pytest.mark.core

SIZES = {"torus": (1, 4, 6, 9), "hypercube": (1, 2, 8), "bipartite_exponential": (1, 2, 6, 8)}
EVERY = [make(name).on(n) for name in NAMES for n in SIZES.get(name, (1, 2, 5, 8))]
EVERY += [make(name, "metropolis").on(9) for name in ("ring", "torus", "complete", "star")]
EVERY += [make(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])).on(3), make([nx.path_graph(4), nx.star_graph(3)]).on(4)]


def peers(schedule, rank, step=0):
    return [peer for peer, _ in schedule.exchange(rank, step).sends]


@pytest.mark.parametrize("schedule", EVERY)
def test_push_sum_reaches_the_mean_and_exchanges_agree_with_the_weights(schedule):
    n = len(schedule.weights())
    x, w = np.random.default_rng(0).standard_normal(n), np.ones(n)
    mean = x.mean()
    for step in range(150):
        W = schedule.weights(step)
        np.testing.assert_allclose(W.sum(axis=0), 1, rtol=0, atol=1e-14)
        x, w = W @ x, W @ w
    np.testing.assert_allclose(x / w, mean, atol=1e-9)
    assert schedule.doubly_stochastic == np.allclose(w, 1)
    for rank in range(n):
        kept, sends, receives = schedule.exchange(rank, step)
        assert W[:, rank].tolist() == [kept if i == rank else dict(sends).get(i, 0) for i in range(n)]
        assert W[rank].tolist() == [kept if j == rank else dict(receives).get(j, 0) for j in range(n)]


@pytest.mark.parametrize(
    ("name", "workers", "rank", "steps"),
    [
        ("ring", 2, 0, [[1]]),
        ("ring", 5, 0, [[1, 4]]),
        ("torus", 12, 5, [[1, 4, 6, 9]]),
        ("hypercube", 8, 5, [[1, 4, 7]]),
        ("complete", 4, 1, [[0, 2, 3]]),
        ("star", 4, 0, [[1, 2, 3]]),
        ("star", 4, 2, [[0]]),
        ("exponential", 6, 3, [[1, 4, 5]]),
        ("one_peer_exponential", 6, 3, [[4], [5], [1]]),
        ("bipartite_exponential", 16, 5, [[6], [4], [8], [2], [10], [0], [14], [12]]),
    ],
)
def test_each_graph_is_the_one_of_its_name(name, workers, rank, steps):
    schedule = make(name).on(workers)
    assert schedule.period == len(steps)
    assert [peers(schedule, rank, step) for step in range(2 * len(steps))] == 2 * steps


def test_random_matchings_follow_from_seed_and_step_alone():
    schedule = make("random_matching", seed=7).on(8)
    assert schedule.period is None
    assert [peers(schedule, rank, step=100) for rank in range(8)] == [[6], [7], [5], [4], [3], [2], [0], [1]]


def test_one_worker_keeps_its_model():
    assert make(nx.cycle_graph(5)).on(1).exchange(0, step=3) == Exchange(1.0, (), ())


def test_nodes_that_are_numbers_keep_their_order_and_others_are_numbered_in_that_of_the_graph():
    for first in (0, 1):
        for kind in (int, str):  # an edge list of a file is text
            edges = [(kind(first + 3), kind(first + leaf)) for leaf in range(3)]
            assert peers(make(nx.Graph(edges)).on(4), rank=3) == [0, 1, 2]
    assert peers(make(nx.Graph([(11, 9), (9, 10)])).on(3), rank=0) == [1, 2]
    assert peers(make(nx.Graph([("c", "a"), ("a", "b")])).on(3), rank=0) == [1]


def test_topologies_compare_by_value():
    W = make("star").on(4).weights()
    for value in [make("ring", "metropolis"), make("random_matching", seed=1), make(nx.star_graph(3))]:
        assert value == make(value) == pickle.loads(pickle.dumps(value))
        assert len({value, pickle.loads(pickle.dumps(value)), make("ring")}) == 2
    assert make(nx.star_graph(3)) == make(W) == make([W]) == make(W.tolist())


def test_edge_weights_are_refused_unless_they_are_equal():
    for weight in ({"weight": 0.3}, {}):
        with pytest.raises(ValueError, match="edges have different weights"):
            make(nx.Graph([(0, 1, {"weight": 0.1}), (1, 2, weight)]))
    assert make(nx.Graph([(0, 1, {"weight": 0.1})])).on(2).exchange(0).self_weight == 0.5


def test_a_data_frame_is_taken_as_a_mixing_matrix():
    class Table(dict):  # as in pandas, whose tables yield the names of their columns
        def __array__(self, dtype=None, copy=None):
            return np.array(list(self.values()), dtype=dtype)

    W = [[0.5, 0.25, 0.25], [0.25, 0.5, 0.25], [0.25, 0.25, 0.5]]
    assert make(Table(enumerate(W))) == make(W)


def test_a_topology_is_built_for_a_thousand_workers():
    start = time.process_time()
    assert peers(make(nx.cycle_graph(1024)).on(1024), rank=0) == [1, 1023]
    assert time.process_time() - start < 10


def test_columns_of_float32_matrices_are_made_to_sum_to_one():
    W = make(np.full((3, 3), 1 / 3, dtype=np.float32)).on(3).weights()
    np.testing.assert_allclose(W.sum(axis=0), 1, rtol=0, atol=1e-15)


@pytest.mark.parametrize(
    ("topology", "mixing", "workers", "message"),
    [
        ("cube", "uniform", 4, "choose one of ring, torus"),
        ("ring", "equal", 4, "one of uniform, metropolis"),
        ("torus", "uniform", 7, "cannot connect 7 workers: it needs a number that is not prime"),
        ("hypercube", "uniform", 6, "a power of two"),
        ("bipartite_exponential", "uniform", 5, "an even number"),
        (nx.cycle_graph(5), "uniform", 4, "connects 5 workers, not 4"),
        ("exponential", "metropolis", 4, "needs an undirected graph"),
        (nx.DiGraph([(0, 1), (1, 2)]), "uniform", 3, "worker 1 does not reach worker 0"),
        (nx.DiGraph([(1, 0), (2, 1)]), "uniform", 3, "worker 0 does not reach worker 1"),
        ([[0.333] * 3] * 3, "uniform", 3, r"columns sum to \[0.999 0.999 0.999\]"),
        ([[1.0, 0.0]], "uniform", 2, "must be square"),
        ([[0.5, 0.5], [0.75, 0.25]], "uniform", 2, "columns that sum to one"),
        ([[1.5, 0.5], [-0.5, 0.5]], "uniform", 2, "no negative numbers"),
        ([[0.0, 1.0], [1.0, 0.0]], "uniform", 2, "a positive diagonal"),
    ],
)
def test_errors_say_what_is_allowed(topology, mixing, workers, message):
    with pytest.raises(ValueError, match=message):
        make(topology, mixing).on(workers)
