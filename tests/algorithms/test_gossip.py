"""Gossip against a plain numpy reference, and the identities that hold between its forms."""

import pickle
import time
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest
import torch
from torch.nn import Parameter

from lightning_slowmo import PRESETS, Engine, Gossip, LocalSGD, SlowMo, Workers, topology
from lightning_slowmo.runtime.peer_exchange import PeerExchange
from tests.algorithms import gossip_reference
from tests.algorithms.reference import gradients, rates
from tests.algorithms.training import CHANGING, MOMENTUM, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import on_workers, simulate, taking_turns, timeout

SHORT = replace(CHANGING, rates=CHANGING.rates[:7])


def irregular(workers):
    """Directed, strongly connected, and with out-degrees that differ: push-sum weights do not stay at one."""
    edges = [(rank, (rank + 1) % workers) for rank in range(workers)] + [(0, rank) for rank in range(1, workers)]
    return nx.DiGraph(edges)


def fits(name, workers):
    try:
        topology.make(name).on(workers)
    except ValueError:
        return False
    return True


def cases(workers):
    """What is tried with so many workers."""
    found = {name: Gossip(name) for name in topology.NAMES if fits(name, workers)}
    found |= {f"{name}, one late": Gossip(name, overlap=1) for name in ("one_peer_exponential", "star")}
    found["random, three late"] = Gossip("random_matching", overlap=3)
    if workers > 3:  # more workers change the named graphs, and not the rules below
        return found
    found |= {
        "dpsgd": PRESETS["dpsgd"],
        "star, metropolis": Gossip("star", mixing="metropolis", push_sum=False),
        "star, combine first": Gossip("star", order="combine_while_adapt"),
        "ring, combine first, one late": Gossip("ring", order="combine_while_adapt", overlap=1),
    }
    if workers > 1:
        graphs = [irregular(workers), nx.complete_graph(workers)]
        found |= {f"irregular, {late} late": Gossip(irregular(workers), overlap=late) for late in (0, 1, 2)}
        found |= {"in turn": Gossip(graphs), "in turn, one late": Gossip(graphs, overlap=1)}
    return found


def reference(config, workers, problem):
    """All workers of a run, in numpy."""
    P = topology.make(config.topology, config.mixing).on(workers).weights
    start = np.array([np.concatenate([value.ravel() for value in problem.initial()])] * workers)
    return gossip_reference.Gossip(
        P, start, partial(gradients, problem), partial(rates, problem), config.overlap, config.order
    )


def watched(workers, algorithm):
    """After each step: this worker's model, the consensus, and all push-sum weights."""
    run = Training(workers, algorithm, SHORT, MOMENTUM)
    (gossip,) = run.engine.runtimes
    rows = []
    for _ in SHORT.rates:
        run.step()
        own = run.values()
        with run.engine.consensus():
            rows.append((own, run.values(), gossip.w))
    assert bool(gossip.state) == gossip.keeps_z  # x is the parameters, where nothing else is needed
    return rows


def within_each_tensors_range(mean, models):
    cuts = np.cumsum([np.prod(shape, dtype=int) for shape in SHORT.shapes])[:-1]
    tensors = zip(np.split(mean, cuts), np.split(models, cuts, axis=1), strict=True)
    return np.concatenate([x.clip(own.min(), own.max()) for x, own in tensors if x.size])


@pytest.mark.core
@pytest.mark.parametrize("size", [1, 3, 8])
def test_models_weights_and_consensus_follow_the_papers_listing(size):
    """The consensus is all mass, that on its way included, in the workers' range. A look at it changes nothing."""
    for name, config in cases(size).items():
        expected = reference(config, size, SHORT)
        for k, row in enumerate(zip(*simulate(size, lambda workers, c=config: watched(workers, c)), strict=True)):
            expected.step()
            models, consensus, weights = map(np.array, zip(*row, strict=True))
            np.testing.assert_allclose(models, expected.z, rtol=0, atol=1e-10, err_msg=f"{name}, step {k}")
            np.testing.assert_allclose(weights, [expected.w] * size, rtol=0, atol=1e-12, err_msg=name)
            mean = within_each_tensors_range(expected.total()[0] / size, expected.z)
            np.testing.assert_allclose(consensus[0], mean, rtol=0, atol=1e-10, err_msg=name)
            assert (consensus == consensus[0]).all(), name
        if name == "irregular, 0 late" and size > 2:
            assert np.ptp(expected.w) > 0.3  # a graph where weights are needed


@taking_turns(4)
def test_a_step_sends_one_model_to_each_peer(workers):
    sent = []
    for graph in ("one_peer_exponential", "ring", "complete"):
        run = Training(workers, Gossip(graph), SHORT)
        run.trajectory()
        sent.append(run.engine.total.bytes_sent)
    assert np.diff(sent).tolist() == [len(SHORT.rates) * run.values().nbytes] * 2


@taking_turns(4)
def test_gossip_on_a_complete_graph_averages_the_parameters_at_every_step(workers):
    same(train(workers, Gossip("complete"), CHANGING, MOMENTUM), train(workers, LocalSGD(1), CHANGING, MOMENTUM))


SLOW = {
    "sgp": SlowMo(Gossip(), 3, 0.6, inner_buffers="reset"),
    "osgp": SlowMo(Gossip(overlap=2), 3, 0.6, slow_lr=0.9, inner_buffers="reset"),
    "irregular": SlowMo(Gossip(irregular(3)), 3, 0.6, inner_buffers="reset"),
    "irregular, late": SlowMo(Gossip(irregular(3), overlap=1), 4, 0.6, inner_buffers="reset"),
    "dpsgd": SlowMo(PRESETS["dpsgd"], 3, 0.6, inner_buffers="reset"),
    "no average": SlowMo(Gossip("ring"), 3, 0.6, slow_lr=0.9, inner_buffers="reset", average=False),
    "no average, irregular, late": SlowMo(
        Gossip(irregular(3), overlap=2), 3, 0.6, inner_buffers="reset", average=False
    ),
    "no average, combine first": SlowMo(PRESETS["dpsgd"], 3, 0.6, inner_buffers="reset", average=False),
}


@pytest.mark.parametrize("name", SLOW)
def test_slowmo_over_gossip_averages_all_mass_and_moves_by_lines_7_and_8(name):
    config = SLOW[name]
    base = reference(config.base, 3, CHANGING)
    expected = gossip_reference.SlowMo(base, config.sync_every, config.slow_momentum, config.slow_lr, config.average)
    rows = np.array(simulate(3, lambda workers: train(workers, config, CHANGING, MOMENTUM)))
    for k in range(rows.shape[1]):
        expected.step()
        np.testing.assert_allclose(rows[:, k], base.z, rtol=0, atol=1e-10, err_msg=f"step {k}")
        if config.average and base.k % config.sync_every == 0:
            assert (rows[:, k] == rows[0, k]).all()


@pytest.mark.core
@taking_turns(3, each=["irregular, late", "no average, irregular, late"])
def test_a_run_resumes_bit_exactly_with_messages_in_flight(workers, case):
    for algorithm in (SLOW[case], SLOW[case].base):
        assert_resumes_bit_exactly(lambda algorithm=algorithm: Training(workers, algorithm, SHORT, MOMENTUM), at=5)


@taking_turns(3)
def test_parameters_join_while_messages_are_in_flight(workers):
    first, joining = (Parameter(torch.full((9,), 2.5, dtype=torch.float64)) for _ in range(2))
    joining.requires_grad_(False)
    optimizer = torch.optim.SGD([first, joining], lr=1.0)
    engine = Engine(Gossip(irregular(3), overlap=2), [optimizer], workers)
    for step in range(7):
        joining.requires_grad_(step >= 3).grad = torch.zeros_like(joining) if step >= 3 else None
        first.grad = torch.full_like(first, workers.rank - 1.0)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        torch.testing.assert_close(joining.detach(), torch.full_like(joining, 2.5), rtol=0, atol=1e-12)
    assert (first - 2.5).abs().max() > 0.1


@taking_turns(3)
def test_mass_is_kept_in_float32_though_models_are_rounded(workers):
    half = Parameter(torch.ones(64, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([half], lr=1.0)
    engine = Engine(Gossip(irregular(3)), [optimizer], workers)
    for step in range(12):
        half.grad = torch.full_like(half, -float(workers.rank) if step == 0 else 0.0)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    running = engine.runtimes[0]
    z = running.state[half]["z"]
    assert z.dtype == torch.float32
    assert (z.bfloat16() == half).all()
    x = workers.gather_objects((z.double() * running.w[workers.rank]).tolist())
    np.testing.assert_allclose(np.sum(x, axis=0), 6, rtol=1e-6)
    assert half[0] == 2


def rounds_in_buckets(workers, algorithm):
    """Return the parameters after some rounds with buckets of several sizes, and the vectors that each round used."""
    parameters = [Parameter(torch.arange(float(size))) for size in (5, 9, 3, 7)]
    optimizer = torch.optim.SGD(parameters, lr=0.1)
    engine, send, used = Engine(algorithm, [optimizer], workers), workers.send, []
    engine.runtimes[0].bucket_numel = 9

    def record(message, *arguments, out):
        used[-1] += [message, *out]  # and keeps them, so that a new vector has a new address
        return send(message, *arguments, out=out)

    with patch.object(workers, "send", record):
        for _ in range(8):
            used.append([])
            for p in parameters:
                p.grad = (p.detach() + workers.rank).sin()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
    values = torch.cat(parameters).detach()
    engine.finish()
    return values, [{x.data_ptr() for x in vectors} for vectors in used]


def take_after_earlier_sends(exchange, *arguments, take=PeerExchange._take):
    """Take a vector as if no peer were late: each message that a peer has yet to receive would need another one."""
    deadline = time.monotonic() + timeout().total_seconds()
    while not all(transfer.sent for transfer, _ in exchange._leaving) and time.monotonic() < deadline:
        time.sleep(0.001)
    return take(exchange, *arguments)


@on_workers(3)
def test_rounds_reuse_their_vectors_and_no_message_in_flight_is_overwritten(workers):
    for algorithm, vectors in ((PRESETS["sgp"], 2 * 2), (PRESETS["dpsgd"], 4 * 3), (Gossip(overlap=2), 2 * 2 * 4)):
        with patch.object(PeerExchange, "_take", take_after_earlier_sends):
            assert len(set().union(*rounds_in_buckets(workers, algorithm)[1][3:])) == vectors
        values, _ = rounds_in_buckets(workers, algorithm)
        expected = simulate(3, lambda workers, algorithm=algorithm: rounds_in_buckets(workers, algorithm)[0])
        assert torch.equal(values, expected[workers.rank])


# Configuration --------------------------------------------------------------------------------------------------------


def test_a_configuration_is_immutable_and_compares_by_value():
    graph = nx.Graph(nx.karate_club_graph().edges)
    one, other = Gossip(graph, mixing="metropolis"), Gossip(graph.copy(), mixing="metropolis")
    assert one == other
    assert hash(one) == hash(other)
    assert repr(one) == repr(other)
    assert pickle.loads(pickle.dumps(one)) == one
    assert replace(one, overlap=2).topology == one.topology
    assert one != Gossip(graph)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"topology": "circle"}, "unknown topology 'circle'"),
        ({"topology": [[0.5, 0.5], [0.1, 0.5]]}, "columns that sum to one"),
        ({"mixing": "equal"}, "mixing must be one of uniform, metropolis"),
        ({"overlap": -1}, "overlap must be an integer of at least 0, got -1"),
        ({"overlap": 0.5}, "overlap must be an integer"),
        ({"order": "combine"}, "order must be one of adapt_then_combine, combine_while_adapt, got 'combine'"),
        ({"push_sum": "no"}, "push_sum must be True or False"),
        ({"push_sum": False, "overlap": 1}, "overlap needs push_sum=True"),
    ],
)
def test_invalid_settings_are_refused(arguments, message):
    with pytest.raises(ValueError, match=message):
        Gossip(**arguments)


def test_a_topology_must_fit_the_workers():
    optimizer = torch.optim.SGD([Parameter(torch.zeros(1))], 0.1)
    workers = Workers.simulated(6)[0]
    with pytest.raises(ValueError, match="hypercube cannot connect 6 workers"):
        Gossip("hypercube").bind(optimizer, workers)
    with pytest.raises(ValueError, match="must be doubly stochastic, and those of 'star' on 6 workers are not"):
        Gossip("star", push_sum=False).bind(optimizer, workers)
