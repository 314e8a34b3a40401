"""Compressed means and gossip against listings in numpy, identities, and what brings workers together."""

import math
import warnings
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from lightning_slowmo import (
    QPRSGD,
    APMSqueeze,
    DiLoCo,
    Gossip,
    LocalSGD,
    SlowMo,
    SQuARM,
    SyncError,
    Threshold,
    Workers,
    suggest_consensus_step,
)
from lightning_slowmo.algorithms.squarm import diverging_consensus_step, largest_consensus_step
from lightning_slowmo.compression import QSGD, Cast, Identity, RandomK, Sign, SignTopK, TopK, seeded_generator
from lightning_slowmo.engine.membership.base import Trigger
from lightning_slowmo.topology import make
from tests.algorithms.reference import gradients, rates
from tests.algorithms.residuals import everyones, left_out
from tests.algorithms.training import CHANGING, CONSTANT, MOMENTUM, PLAIN, Problem, Training, same, train
from tests.on_workers import simulate, taking_turns

NESTEROV = partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True)
THREE_BITS = QSGD(bits=3, norm="max", bucket=512)


# QPRSGD and compressed outer loops ------------------------------------------------------------------------------------


@pytest.mark.core
@taking_turns(3, each=["ring", "two_shot"])
def test_without_compression_qprsgd_is_local_sgd(workers, case):
    for message in ("difference", "model"):
        for period in (1, 3):
            ours = train(workers, QPRSGD(period, Identity(), case, message=message), CHANGING, MOMENTUM)
            same(ours, train(workers, LocalSGD(period), CHANGING, MOMENTUM))


@pytest.mark.core
@taking_turns(1, 4)
def test_without_compression_qprsgd_by_gossip_is_d_psgd(workers):
    for message in ("difference", "model"):
        ours = train(workers, QPRSGD(1, Identity(), "gossip", message=message), CHANGING, MOMENTUM)
        same(ours, train(workers, Gossip("ring", push_sum=False), CHANGING, MOMENTUM))
    changing = QPRSGD(1, Identity(), "gossip", "one_peer_exponential", message="model")
    same(train(workers, changing, CHANGING), train(workers, Gossip("one_peer_exponential"), CHANGING))


@taking_turns(1, 2, 4)
def test_an_outer_loop_with_a_lossless_compressor_equals_the_uncompressed_one(workers):
    for exact in (SlowMo(sync_every=3), DiLoCo(3), DiLoCo(3, outer_optimizer=partial(torch.optim.Adam, lr=0.1))):
        ours = train(workers, replace(exact, compressor=Identity()), CHANGING, MOMENTUM)
        same(ours, train(workers, exact, CHANGING, MOMENTUM))


@taking_turns(1, 2, 3, each=["ring", "two_shot"])
def test_workers_are_bit_identical_after_a_compressed_all_reduce(workers, case):
    for algorithm in (QPRSGD(4, THREE_BITS, case), SlowMo(QPRSGD(4, THREE_BITS, case), 4)):
        rows = Training(workers, algorithm, CHANGING, dtype=torch.float32).trajectory()
        assert np.ptp(everyones(workers, rows[11]), axis=0).max() == 0
        assert (np.ptp(everyones(workers, rows[9]), axis=0).max() > 0) == (workers.size > 1)


@pytest.mark.core
@taking_turns(2, 3)
def test_slow_momentum_is_applied_to_the_decoded_pseudo_gradients(workers):
    """Lines 6 to 8: common point and momentum follow from the means that were decoded."""
    beta, period = 0.5, 4
    training = Training(workers, SlowMo(sync_every=period, slow_momentum=beta, compressor=TopK(0.2)), CONSTANT)
    (running,) = training.engine.runtimes
    x, v, missing = training.values(), 0, 0
    for _ in range(4):
        running.sync_every = period + 1  # look at the parameters before the mean
        for _ in range(period):
            training.step()
        wanted = (everyones(workers, training.values()) - x).mean(0)
        training.engine.sync(Trigger(stepped=0, due=(0,)))
        total = left_out(workers, running)
        decoded, missing = wanted + missing - total, total
        v = beta * v - decoded
        x = x - v
        np.testing.assert_allclose(training.values(), x, rtol=0, atol=1e-12)
        assert np.count_nonzero(np.abs(decoded) > 1e-12) < len(decoded)


@taking_turns(2, 4)
def test_three_bits_send_ninety_percent_less_than_local_sgd(workers):
    big = replace(CHANGING, groups=(((100, 200), (200,)), ((20, 50),)), rates=CHANGING.rates[:4])
    sent = []
    for algorithm in (LocalSGD(2), QPRSGD(2, THREE_BITS), QPRSGD(2, THREE_BITS, "two_shot")):
        training = Training(workers, algorithm, big, dtype=torch.float32)
        training.trajectory()
        sent.append(training.engine.total.payload_bytes)
    assert 0 < max(sent[1:]) <= 0.1 * sent[0], sent


# SQuARM ---------------------------------------------------------------------------------------------------------------


def top(x, fraction):
    """The largest elements of each tensor."""
    out, start = np.zeros_like(x), 0
    for size in map(math.prod, CONSTANT.shapes):
        chosen = start + np.argsort(-np.abs(x[start : start + size]), kind="stable")[: math.ceil(fraction * size)]
        out[chosen] = x[chosen]
        start += size
    return out


def listing(workers, period, fraction, gamma, c, zero, momentum=0.9):
    """The paper's listing, each worker's estimate known to all; models after each step, and messages held back."""
    weights = make("ring").on(workers).weights()
    x = np.stack([np.concatenate([value.ravel() for value in CONSTANT.initial()])] * workers)
    h = np.zeros_like(x) if zero else x.copy()
    v, rows, skipped = np.zeros_like(x), [], np.zeros(workers, int)
    for t in range(len(CONSTANT.rates)):
        eta = rates(CONSTANT, t)
        g = np.stack([gradients(CONSTANT, i, t, x[i]) for i in range(workers)])
        v = momentum * v + g
        x = x - eta * (momentum * v + g)
        if (t + 1) % period == 0:
            for i in range(workers):
                if c == 0 or (((x[i] - h[i]) / eta) ** 2).sum() > c:
                    h[i] = h[i] + top(x[i] - h[i], fraction)
                else:
                    skipped[i] += 1
            x = x + gamma * (weights @ h - h)
        rows.append(x)
    return np.stack(rows), skipped


@pytest.mark.core
@taking_turns(1, 4, each=["model", "zero"])
def test_squarm_follows_the_papers_listing(workers, case):
    for period, gamma, c in ((1, 0.2, 0.0), (3, 0.3, 1000.0)):
        training = Training(workers, SQuARM("ring", period, TopK(0.3), gamma, Threshold(c), case), CONSTANT, NESTEROV)
        ours = training.trajectory()
        expected, skipped = listing(workers.size, period, 0.3, gamma, c, case == "zero")
        same(ours, expected[:, workers.rank])
        assert training.engine.total.skipped == skipped[workers.rank]
        if c and case == "model":
            assert 0 < skipped.sum() < workers.size * len(CONSTANT.rates) // period


@pytest.mark.core
@taking_turns(1, 4)
def test_without_compression_and_trigger_squarm_is_d_psgd_with_local_momentum(workers):
    ours = train(workers, SQuARM("ring", 1, Identity(), 1.0, Threshold()), CHANGING, NESTEROV)
    same(ours, train(workers, Gossip("ring", push_sum=False), CHANGING, NESTEROV))
    ours = train(workers, SQuARM("complete", 3, Identity(), 1.0, Threshold()), CHANGING, MOMENTUM)
    same(ours, train(workers, LocalSGD(3), CHANGING, MOMENTUM))


@taking_turns(1, 4)
def test_a_threshold_of_zero_always_sends_and_an_infinite_one_never(workers):
    alone = train(workers, LocalSGD(10**9), CHANGING, NESTEROV)
    workers.traffic()  # which nobody has reported
    silent = Training(workers, SQuARM("ring", 2, SignTopK(k=2), trigger=Threshold(math.inf)), CHANGING, NESTEROV)
    assert np.array_equal(silent.trajectory(), alone)
    syncs = len(CHANGING.rates) // 2
    assert silent.engine.total.skipped == syncs
    for problem in (CHANGING, replace(CHANGING, scale=0.0)):  # even when nothing has changed
        loud = Training(workers, SQuARM("ring", 2, SignTopK(k=2), trigger=Threshold()), problem, NESTEROV)
        loud.trajectory()
        assert loud.engine.total.skipped == 0
        sizes = [math.prod(shape) for group in CHANGING.groups for shape in group if math.prod(shape)]
        payload = SignTopK(k=2).payload_bytes(sizes, torch.float64)
        sent = loud.engine.total.bytes_sent - silent.engine.total.bytes_sent
        asked = syncs * min(2, workers.size - 1)  # the triggers that the silent workers send to their neighbours
        assert sent == syncs * min(2, workers.size - 1) * payload - asked
    if workers.size == 1:
        for estimate in ("model", "zero"):
            squarm = SQuARM("ring", 3, Sign("l2"), 0.3, Threshold(1.0), estimate)
            assert np.array_equal(train(workers, squarm, CHANGING, NESTEROV), alone)


ANY = [
    Identity(),
    SignTopK(0.2),
    Sign("l1"),
    Sign("l2"),
    TopK(0.3, values=Cast("bf16")),
    RandomK(0.4),
    QSGD(3, contractive=True),
    Cast("int8"),
]


@taking_turns(4, each=ANY)
def test_gossip_preserves_the_mean_and_the_estimates_of_neighbours_match_their_messages(workers, case):
    """The mix that a worker keeps is that of everybody's estimates, which it has from messages alone."""
    squarm, qprsgd = SQuARM("ring", 1, case, 0.3, Threshold(50.0)), QPRSGD(1, RandomK(0.5, rescale=True), "gossip")
    weights = make("ring").on(workers.size).weights()
    for algorithm in (squarm, qprsgd):
        training = Training(workers, algorithm, CONSTANT, PLAIN)
        (running,) = training.engine.runtimes
        for _ in range(8):
            x, t = everyones(workers, training.values()), training.steps
            g = np.stack([gradients(CONSTANT, i, t, x[i]) for i in range(workers.size)])
            training.step()
            h, mix = (
                everyones(workers, torch.cat([entries[name].flatten() for entries in running.state.values()]))
                for name in ("h", "Wh")
            )
            np.testing.assert_allclose(mix, weights @ h, rtol=0, atol=1e-12)
            expected = (x - rates(CONSTANT, t) * g if algorithm is squarm else h).mean(0)
            np.testing.assert_allclose(everyones(workers, training.values()).mean(0), expected, rtol=0, atol=1e-12)


def test_the_trigger_threshold_grows_up_to_its_limit():
    threshold = Threshold(2.0, 1.5, every=10, until=25)
    assert [threshold.at(sync) for sync in (0, 9, 10, 25, 1000)] == [2.0, 2.0, 3.5, 5.0, 5.0]


# The consensus step ---------------------------------------------------------------------------------------------------

LENGTH = 200
COMPRESSORS = [
    Identity(),
    Sign("l1"),
    SignTopK(0.05),
    TopK(0.1),
    RandomK(0.3),
    QSGD(4, norm="max", bucket=512),
]


def settings(graph, workers, compressor):
    return {
        "topology": graph,
        "compressor": compressor,
        "workers": workers,
        "mixing": "metropolis" if graph == "star" else "uniform",
        "segments": (LENGTH,),
    }


def distance_after(step, syncs, topology, compressor, workers, mixing, segments, enough=0.0):
    """How far apart workers are after pure gossip, relative to the start; infinity if ever a thousand times as far.

    It ends early when they are nearer than ``enough``.

    Every worker knows nothing of the others at first, and follows the listing with a copy of every estimate.
    """
    weights = torch.tensor(make(topology, mixing).on(workers).weights())
    generator, lengths = seeded_generator(3), segments * workers
    x = torch.randn(workers, *segments, generator=generator, dtype=torch.float64)
    h = torch.zeros_like(x)
    start = (x - x.mean(0)).norm()
    for _ in range(syncs):
        payload = compressor.compress((x - h).flatten(), lengths, generator)
        h = h + compressor.decompress(payload, lengths, x.dtype).view_as(x)
        x = x + step * (weights @ h - h)
        far = float((x - x.mean(0)).norm() / start)
        if not far < 1000:
            return math.inf
        if far < enough:
            break
    return far


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
@pytest.mark.parametrize(("graph", "workers"), [("ring", 7), ("star", 4)])
def test_workers_reach_consensus_with_the_suggested_consensus_step(graph, workers, compressor):
    given = settings(graph, workers, compressor)
    step = suggest_consensus_step(**given)
    gap = 1 - np.sort(np.abs(np.linalg.eigvalsh(make(graph, given["mixing"]).on(workers).weights())))[-2]
    assert 0 < step <= 1
    assert distance_after(step, 200 + math.ceil(8 / (step * gap)), **given, enough=0.01) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
@pytest.mark.parametrize(("graph", "workers", "far"), [("complete", 8, 10), ("ring", 7, 0.3)])
def test_workers_diverge_far_beyond_the_largest_stable_consensus_step(graph, workers, far, compressor):
    """Where all modes of the graph are the steepest, three times the step drives them apart.

    On sparse graphs the largest elements bear more: there, four times the step may just leave them where they are.
    """
    given = settings(graph, workers, compressor)
    step = (3 if graph == "complete" else 4) * largest_consensus_step(**given)
    assert distance_after(step, 100 + math.ceil(50 / compressor.share(LENGTH)), **given) > far


@pytest.mark.parametrize(
    ("compressor", "low", "high"), [(Identity(), 1, 1), (Sign("l1"), 0.4, 0.6), (SignTopK(0.01), 0.008, 0.05)]
)
def test_suggested_steps_are_those_that_were_found_by_tuning(compressor, low, high):
    """CHOCO-SGD's authors: 0.45 to 0.5 for signs, up to 0.04 for one percent, on rings of 8 and 9."""
    assert low <= suggest_consensus_step("ring", compressor, workers=8) <= high


def test_the_step_of_chocos_authors_converges_and_causes_no_warning():
    """Their logistic regression: the top 1 % of 2,000 elements on a ring of 9, with a step of 0.04."""
    assert distance_after(0.04, 1000, "ring", TopK(0.01), 9, "uniform", (2000,), enough=0.01) < 0.01
    optimizer, workers = torch.optim.SGD([torch.nn.Parameter(torch.zeros(2000))]), Workers.simulated(9)[0]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        SQuARM("ring", 1, TopK(0.01), consensus_step=0.04).bind(optimizer, workers)
    with pytest.warns(UserWarning, match="is in the region that diverges"):
        SQuARM("ring", 1, TopK(0.01), consensus_step=0.08).bind(optimizer, workers)


@pytest.mark.parametrize("compressor", [TopK(0.1), TopK(0.5), SignTopK(0.1), RandomK(0.1), RandomK(0.5)], ids=str)
@pytest.mark.parametrize(("graph", "workers"), [("ring", 9), ("complete", 8)])
def test_a_sparsifier_diverges_within_a_factor_of_two_of_the_warning(graph, workers, compressor):
    given = settings(graph, workers, compressor)
    limit = diverging_consensus_step(**given)
    assert distance_after(0.5 * limit, 400, **given, enough=0.1) < 0.1
    assert distance_after(2 * limit, 400, **given) > 1


def test_the_consensus_step_follows_from_the_longest_tensor_and_the_extreme_eigenvalue():
    assert suggest_consensus_step("ring", Sign(), workers=1) == 1
    few = [largest_consensus_step("complete", TopK(k=5), 4, segments=lengths) for lengths in ((50,), (5, 500), (5000,))]
    np.testing.assert_allclose(few, [0.2, 0.02, 0.002], rtol=1e-3)  # 2 k / d
    ring, complete = (largest_consensus_step(graph, TopK(0.1), 4) for graph in ("ring", "complete"))
    np.testing.assert_allclose(ring / complete, 3 / 4)  # the ring's smallest eigenvalue is -1/3
    assert largest_consensus_step("ring", QSGD(2), 4) == largest_consensus_step("ring", QSGD(2), 1) == 0
    for directed in ("exponential", "star", "one_peer_exponential"):
        with pytest.raises(ValueError, match="same symmetric weights"):
            suggest_consensus_step(directed, Sign(), workers=4)


DRIFTING = Problem(CONSTANT.groups, ((0.1, 0.05),) * 4 + ((0.0, 0.0),) * 56, seed=1)
"""Four steps, after which nobody learns any more and only gossip is left."""

DECAYING = [Identity(), Sign("l1"), TopK(0.3), QSGD(4, norm="max", bucket=512)]


def distances(size, squarm, steps=60):
    """How far workers are from their mean after the last learning step and at the end, and all warnings."""

    def run(workers):
        trajectory = train(workers, squarm, replace(DRIFTING, rates=DRIFTING.rates[:steps]), PLAIN)
        return [trajectory[3], trajectory[-1]]

    with warnings.catch_warnings(record=True) as caught:  # of all workers
        warnings.simplefilter("always")
        models = np.array(simulate(size, run))
    return *np.linalg.norm(models - models.mean(0), axis=(0, 2)), [str(warning.message) for warning in caught]


@pytest.mark.parametrize("compressor", DECAYING, ids=str)
@pytest.mark.parametrize("size", [4])
def test_the_default_consensus_step_converges_without_a_warning(size, compressor):
    graph, mixing = ("ring", "uniform") if compressor == Sign("l1") else ("star", "metropolis")
    early, late, said = distances(size, SQuARM(graph, 1, compressor, trigger=Threshold(), mixing=mixing))
    assert not said
    assert late <= 0.1 * early + 1e-12


@pytest.mark.parametrize("compressor", DECAYING, ids=str)
@pytest.mark.parametrize("size", [4])
def test_a_step_in_the_region_that_diverges_is_warned_of_once_and_diverges(size, compressor):
    lengths = [math.prod(shape) for shape in CONSTANT.shapes]
    largest = largest_consensus_step("complete", compressor, size, segments=lengths)
    early, late, said = distances(size, SQuARM("complete", 1, compressor, 4 * largest, Threshold()), steps=30)
    assert late > 10 * early
    (said_once,) = said
    assert "is in the region that diverges" in said_once
    assert f"on 'complete' between {size} workers" in said_once
    limit = diverging_consensus_step("complete", compressor, size, segments=lengths)
    assert f"apart, from about {limit:.3g} on" in said_once
    assert f"Use consensus_step={2 / 3 * largest:.3g}" in said_once or "Use consensus_step=1," in said_once
    assert not distances(size, SQuARM("complete", 1, compressor, 0.9 * largest, Threshold()), steps=4)[2]


# Nothing to say, and numbers that are lost ----------------------------------------------------------------------------

ALGORITHMS = [
    QPRSGD(2, THREE_BITS),
    QPRSGD(2, Sign("l1"), "two_shot", error_feedback=True),
    QPRSGD(2, THREE_BITS, "gossip"),
    SlowMo(sync_every=2, compressor=TopK(0.2)),
    DiLoCo(2, compressor=Sign("l2")),
    SQuARM("ring", 2, SignTopK(0.2), trigger=Threshold(1.0)),
]


@taking_turns(3, each=[*ALGORITHMS, APMSqueeze(3), APMSqueeze(3, uncompressed_below=7)])
def test_zero_gradients_leave_the_parameters_bit_identical(workers, case):
    optimizer = torch.optim.Adam if isinstance(case, APMSqueeze) else MOMENTUM
    training = Training(workers, case, replace(CONSTANT, scale=0.0), optimizer, torch.float32)
    start = training.values()
    assert (training.trajectory() == start).all()
    assert training.engine.total.count


class Sick(Problem):
    """Worker 1 has gradients that are not finite at one step, the last before a sync."""

    def gradient(self, worker, step, index, x):
        return super().gradient(worker, step, index, x) * (math.inf if (worker, step) == (1, 9) else 1)


@taking_turns(3, each=ALGORITHMS)
def test_nonfinite_values_raise_or_are_skipped_but_never_reach_other_workers(workers, case):
    problem = Sick(**vars(CONSTANT))
    with pytest.raises(SyncError, match="parameters of rank 1 have become NaN or infinite"):
        train(workers, case, problem, MOMENTUM, torch.float32)
    training = Training(workers, case, problem, MOMENTUM, torch.float32)
    training.engine.membership.on_nonfinite = "skip"
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        assert np.isfinite(training.trajectory()).all()
    for entries in training.engine.runtimes[0].state.values():
        assert all(t.isfinite().all() for t in entries.values() if isinstance(t, torch.Tensor))


# Settings -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: QPRSGD(compressor="qsgd"), "compressor must be"),
        (lambda: QPRSGD(compressor=Sign()), "biased"),
        (lambda: QPRSGD(transport="pigeon"), "transport must be one of ring"),
        (lambda: QPRSGD(message="gradient"), "message must be one of difference"),
        (lambda: QPRSGD(error_feedback=True), "two_shot"),
        (lambda: QPRSGD(sync_every=0), "sync_every"),
        (lambda: SlowMo(Gossip(), compressor=Sign()), "LocalSGD"),
        (lambda: DiLoCo(compressor=3), "compressor must be"),
        (lambda: SQuARM(trigger=3.0), "trigger must be"),
        (lambda: SQuARM(initial_estimate="one"), "initial_estimate"),
        (lambda: SQuARM(consensus_step=-1.0), "consensus_step"),
        (lambda: SQuARM(compressor=None), "compressor"),
        (lambda: Threshold(-1.0), "initial must be"),
        (
            lambda: SQuARM(compressor=QSGD(2)).bind(PLAIN([torch.nn.Parameter(torch.ones(300))]), Workers()),
            "is not contractive",
        ),
    ],
)
def test_invalid_settings_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
