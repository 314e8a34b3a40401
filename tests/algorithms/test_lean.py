"""Lean against a numpy reference, its embedding rule against DDP, and its background transfer on gloo."""

import threading
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from lightning_slowmo import PRESETS, Engine, Identity, IsoLoCo, Lean, SlowMoStrategy, Stages, Uniform
from lightning_slowmo.algorithms.embeddings import embedding_tables
from lightning_slowmo.communication import buckets
from tests.algorithms.training import CHANGING, MOMENTUM, Training, differ, goes_on_bit_exactly, same, train
from tests.on_workers import on_workers, simulate, taking_turns

VECTORS = replace(CHANGING, groups=(((6,), ()), ((7,), (3,))))
MATRICES = replace(CHANGING, groups=(((8, 5), (), (6, 2, 2)), ((7,), (9, 6), (5, 1), (6, 4))))


def cosines(a, b):
    return (a * b).sum(1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)


def reference(problem, n, period, overlap, keep, damp):
    """Return Lean's trajectory for vectors, without quantization, over SGD with a momentum of 0.9."""
    history = []
    for index, anchor in enumerate(problem.initial()):
        anchor, rows, arrival = anchor.ravel(), [], None
        x = np.tile(anchor, (n, 1))
        momentum, rest, sent, delta = (np.zeros_like(x) for _ in range(4))
        for step, rates in enumerate(problem.rates, 1):
            shape = problem.shapes[index]
            gradients = [problem.gradient(i, step - 1, index, x[i].reshape(shape)).ravel() for i in range(n)]
            momentum = 0.9 * momentum + gradients
            x = x - rates[problem.group_of[index]] * momentum
            if step == arrival:
                unsteady = cosines(x - sent, sent - anchor) < 0.5
                anchor, rest = anchor + delta, (1 - keep) * (x - sent)
                correction = anchor + keep * (x - sent) - x
                x = x + correction
                momentum *= 1 - (damp * unsteady * np.minimum(cosines(-momentum, correction), 0) ** 2)[:, None]
            if step % period == 0:
                sent, delta, arrival = x, (x - anchor + rest).mean(0), step + overlap
            rows.append(x)
        history.append(np.stack(rows, 1))
    return np.concatenate(history, 2)


@taking_turns(3, each=[(4, 4, 0.5, True), (4, 2, 0.5, False), (3, 1, 1.0, True), (1, 1, 0.25, False)])
def test_matches_the_reference(workers, case):
    period, overlap, keep, damp = case
    lean = Lean(period, compressor=None, overlap=overlap, keep_local=keep, damp_momentum=damp, sgd_lr_scale=1.0)
    same(train(workers, lean, VECTORS, MOMENTUM), reference(VECTORS, workers.size, *case)[workers.rank])


@taking_turns(3)
def test_without_its_newer_rules_it_is_the_lean_of_0_5(workers):
    old = IsoLoCo(4, 1.0, 0.0, compressor=Uniform(3), overlap=2, as_far=True, sgd_share="auto")
    expected = train(workers, old, MATRICES, MOMENTUM)
    plain = Lean(4, compressor=Uniform(3), overlap=2, keep_local=1.0, damp_momentum=False)
    same(train(workers, plain, MATRICES, MOMENTUM), expected, 0)
    differ(train(workers, Lean(4, overlap=2), MATRICES, MOMENTUM), expected)


@taking_turns(2)
def test_the_overlap_ends_with_the_period(workers):
    same(train(workers, Lean(3), MATRICES), train(workers, Lean(3, overlap=3), MATRICES), 0)


@taking_turns(2)
def test_momentum_is_not_damped_during_a_steady_descent(workers):
    def descend(damp):
        p = nn.Parameter(torch.zeros(3))
        optimizer = MOMENTUM([p])
        engine = Engine(Lean(4, damp_momentum=damp), [optimizer], workers)
        for _ in range(20):
            p.grad = torch.tensor([1.0, 2.0, 3.0 + workers.rank])
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return p.detach()

    assert torch.equal(descend(True), descend(False))


def steps_with_a_validation(workers):
    """Return a trajectory with several buckets, and with collectives of the training thread during a transfer."""
    training, rows = Training(workers, Lean(Stages({0: 3, 12: 6})), MATRICES, MOMENTUM), []
    while training.steps < 24:
        training.step()
        rows.append(training.values())
        if training.steps in (6, 10):
            with training.engine.consensus():
                rows.append(training.values())
    training.engine.finish()
    return np.stack([*rows, training.values()])


@on_workers(2)
def test_the_background_thread_gives_the_bits_of_the_training_thread(workers):
    launched = []
    for name in ("all_to_all", "all_gather"):

        def record(message, name=name, launch=getattr(workers, name)):  # noqa: B008
            launched.append((name, threading.current_thread() is threading.main_thread()))
            return launch(message)

        setattr(workers, name, record)
    usual, buckets.LARGEST = buckets.LARGEST, 60
    try:
        ours = steps_with_a_validation(workers)
        for step in (4, 5, 8):
            goes_on_bit_exactly(partial(Training, workers, Lean(4), MATRICES, MOMENTUM), step)
    finally:
        buckets.LARGEST = usual
    same(ours, simulate(2, steps_with_a_validation)[workers.rank], 0)
    pipeline = ["all_to_all", *["all_to_all", "all_gather"] * 4, "all_gather"]
    assert [name for name, on_main_thread in launched if not on_main_thread][: len(pipeline)] == pipeline


def test_a_failure_in_the_background_is_raised_on_the_training_thread():
    def fail():
        raise OSError("the link is down")

    workers = simulate(1, lambda workers: workers)[0]
    workers.run_in_background(fail)
    with pytest.raises(OSError, match="the link is down"):
        workers.run_in_background(lambda: None)()


# Embedding tables -----------------------------------------------------------------------------------------------------

TABLES = {
    "Adam": (partial(nn.Embedding, 9, 8), torch.optim.Adam),
    "width 1": (partial(nn.Embedding, 9, 1), torch.optim.Adam),
    "EmbeddingBag": (partial(nn.EmbeddingBag, 9, 5, mode="sum"), torch.optim.Adam),
    "SparseAdam": (partial(nn.Embedding, 9, 8, sparse=True), torch.optim.SparseAdam),
    "Adagrad": (partial(nn.Embedding, 9, 8), torch.optim.Adagrad),
    "RMSprop": (partial(nn.Embedding, 9, 8), torch.optim.RMSprop),
}


@pytest.mark.parametrize("case", TABLES)
def test_rows_of_a_table_take_the_step_of_ddp(case):
    """Row 0 is seen by one of four workers. In row 1, one large gradient outweighs two small ones of the other sign."""
    gradients = {0: {0: 1.0, 1: 1.0}, 1: {1: -30.0}, 2: {}, 3: {1: 1.0}}

    def step(ranks, workers=None, **options):
        layer = TABLES[case][0]()
        nn.init.zeros_(layer.weight)
        optimizer = TABLES[case][1](layer.parameters(), lr=0.1)
        lean = Lean(1, compressor=Uniform(8), overlap=0, **options)
        engine = workers and Engine(lean, [optimizer], workers, layer)
        for rank in ranks:
            for row, gradient in {8: 0.0, **gradients[rank]}.items():
                (layer(torch.tensor([[row]])).sum() * gradient / len(ranks)).backward()
        if engine:
            engine.after_backward()
        optimizer.step()
        if engine:
            engine.after_step()
        return layer.weight.detach()

    ddp = step(range(4))
    lean = simulate(4, lambda workers: step([workers.rank], workers))
    assert all(torch.equal(lean[0], other) for other in lean)
    torch.testing.assert_close(lean[0], ddp, rtol=0.1, atol=0)  # the rule assumes independent gradients
    without = simulate(4, lambda workers: step([workers.rank], workers, embedding_step=False))[0]
    assert (without[1] * ddp[1] < 0).all()  # the majority of the workers' normalized steps wins


def test_a_table_that_is_tied_to_a_dense_layer_is_a_matrix():
    tied, shared, other, head = nn.Embedding(5, 3), nn.Embedding(5, 3), nn.EmbeddingBag(5, 3), nn.Linear(3, 5)
    head.weight, other.weight = tied.weight, shared.weight
    assert embedding_tables(nn.ModuleList([tied, shared, other, head])) == {shared.weight}


@pytest.mark.parametrize("rows", [1, 11])
def test_a_worker_of_weight_0_does_not_change_a_table(rows):
    def run(workers, scale):
        layer = nn.Embedding.from_pretrained(torch.zeros(rows, 3), freeze=False)
        optimizer, generator = torch.optim.Adam(layer.parameters(), 0.1), torch.Generator().manual_seed(workers.rank)
        engine = Engine(Lean(2), [optimizer], workers, layer, weight=(2, 1, 0)[workers.rank])
        for _ in range(9):
            layer.weight.grad = torch.randn(rows, 3, generator=generator) * (scale if workers.rank == 2 else 1)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.finish()
        return layer.weight.detach()

    first, second = (simulate(3, partial(run, scale=scale))[0] for scale in (1.0, -100.0))
    assert first.all()
    assert torch.equal(first, second)


# Arguments ------------------------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_arguments_of_0_5_still_work():
    expected = Lean(match_row_norms=False, sgd_lr_scale=1.0)
    assert replace(PRESETS["lean"], as_far=False, sgd_share=1.0, divided=True) == expected
    assert SlowMoStrategy("lean", as_far=False, sgd_share=1.0).algorithm == expected
    assert (expected.as_far, expected.sgd_share) == (False, 1.0)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"sync_every": "fast"}, "sync_every must be"),
        ({"sync_every": "auto", "fragments": 2}, "fragments must be None or 1"),
        ({"sync_every": "auto", "overlap": Stages({0: 2})}, "overlap must be an integer"),
        ({"overlap": -1}, "overlap must be an integer"),
        ({"keep_local": 0}, "keep_local must be a fraction"),
        ({"embedding_step": "yes"}, "embedding_step must be True or False"),
        ({"sgd_lr_scale": 0}, "sgd_lr_scale must be above 0"),
        ({"compressor": Identity}, "compressor must be a compressor"),
    ],
)
def test_invalid_arguments_are_refused(arguments, message):
    with pytest.raises(ValueError, match=message):
        Lean(**arguments)
