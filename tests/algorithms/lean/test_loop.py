"""Lean against a numpy reference, its embedding rule against DDP, and its background transfer on gloo."""

import threading
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Identity, Lean, Stages, Uniform
from lightning_slowmo.algorithms.lean import blocks as lean_blocks
from lightning_slowmo.communication import buckets
from lightning_slowmo.runtime.model_tensors import embedding_tables
from tests.algorithms.training import CHANGING, MOMENTUM, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import on_workers, simulate, taking_turns

pytestmark = pytest.mark.core

VECTORS = replace(CHANGING, groups=(((6,), ()), ((14, 1), (3,))))
FRAGMENTS = {
    1: [[range(6), range(6, 7), range(7, 21), range(21, 24)]],
    2: [[range(6), range(6, 7), range(7, 12)], [range(12, 21), range(21, 24)]],
    3: [[range(6), range(6, 7), range(7, 8)], [range(8, 16)], [range(16, 21), range(21, 24)]],
}
"""The slices of the 24 elements of VECTORS, by the number of fragments. Only the column is cut."""
MATRICES = replace(CHANGING, groups=(((8, 5), (), (6, 2, 2)), ((7,), (9, 6), (5, 1), (6, 4))))


@pytest.fixture
def blocks_of_one_row(monkeypatch):
    """Let fragments end after any row of a column, so that a tiny one is cut."""
    usual = lean_blocks.block_rows
    single = {(rows, 1): tuple(range(row, row + 1) for row in range(rows)) for rows in (4, 8, 14)}
    monkeypatch.setattr(lean_blocks, "block_rows", lambda *shape: single.get(shape[:2]) or usual(*shape))


def cosines(a, b):
    return (a * b).sum(1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)


def reference(problem, n, period, fragments, overlap, keep, damp):
    """Return Lean's trajectory for vectors, without quantization, over SGD with a momentum of 0.9."""
    sizes = [value.size for value in problem.initial()]
    anchor = np.concatenate([value.ravel() for value in problem.initial()])
    x, history, in_flight, interval = np.tile(anchor, (n, 1)), [], [], period // fragments
    momentum, rest = np.zeros_like(x), np.zeros_like(x)

    def gradient(worker, step):
        pieces = enumerate(zip(np.split(x[worker], np.cumsum(sizes)[:-1]), problem.shapes, strict=True))
        return np.concatenate([problem.gradient(worker, step, i, t.reshape(shape)).ravel() for i, (t, shape) in pieces])

    for step, rates in enumerate(problem.rates, 1):
        momentum = 0.9 * momentum + [gradient(worker, step - 1) for worker in range(n)]
        x = x - np.repeat([rates[group] for group in problem.group_of], sizes) * momentum
        while in_flight and in_flight[0][0] == step:
            _, s, sent, delta = in_flight.pop(0)
            progress = x[:, s] - sent
            unsteady = cosines(progress, sent - anchor[s]) < 0.5
            anchor[s], rest[:, s] = anchor[s] + delta, (1 - keep) * progress
            correction = anchor[s] + keep * progress - x[:, s]
            x[:, s] += correction
            momentum[:, s] *= 1 - (damp * unsteady * np.minimum(cosines(-momentum[:, s], correction), 0) ** 2)[:, None]
        for s in FRAGMENTS[fragments][(step // interval - 1) % fragments] if step % interval == 0 else ():
            in_flight.append((step + overlap, s, x[:, s], (x[:, s] - anchor[s] + rest[:, s]).mean(0)))
        history.append(x)
    return np.stack(history, 1)


SCHEDULES = [
    (4, 1, 4, 0.5, True),
    (4, 1, 2, 0.5, False),
    (3, 1, 1, 1.0, True),
    (1, 1, 1, 0.25, False),
    (6, 3, 2, 0.5, True),
    (4, 2, 1, 0.5, True),
    (6, 3, 3, 0.5, True),  # two in flight
    (3, 3, 3, 0.5, True),  # three
]


@pytest.mark.usefixtures("blocks_of_one_row")
@taking_turns(3, each=SCHEDULES)
def test_lean_matches_the_numpy_reference(workers, case):
    period, fragments, overlap, keep, damp = case
    options = {"overlap": overlap, "fragments": fragments, "keep_local": keep, "damp_momentum": damp}
    lean = Lean(period, compressor=None, sgd_lr_scale=1.0, match_progress=False, **options)
    same(train(workers, lean, VECTORS, MOMENTUM), reference(VECTORS, workers.size, *case)[workers.rank])


@pytest.mark.parametrize(
    ("lean", "step", "stage"),
    [
        (Lean(), 0, (2, 3, 2)),
        (Lean(), 400, (2, 6, 2)),
        (Lean(), 1200, (2, 12, 2)),
        (Lean(overlap=4), 1200, (2, 12, 4)),
        (Lean(overlap=6), 0, (3, 2, 6)),
        (Lean(overlap=0), 1200, (6, 4, 0)),
        (Lean(fragments=4), 0, (6, 1, 6)),
        (Lean(100), 0, (10, 10, 6)),
        (Lean(7), 0, (7, 1, 6)),
        (Lean(outer_optimizer=torch.optim.Adam), 400, (6, 2, 6)),
    ],
)
def test_the_interval_the_fragments_and_the_overlap_follow_from_the_arguments(lean, step, stage):
    assert lean.schedule().stage(step, epoch=0) == stage


@pytest.mark.usefixtures("blocks_of_one_row")
@taking_turns(2)
def test_the_outer_momentum_of_a_tensor_that_is_cut_is_that_of_its_parts(workers):
    def run(shapes):
        parameters = [nn.Parameter(torch.zeros(shape, dtype=torch.float64)) for shape in shapes]
        optimizer = torch.optim.SGD(parameters, 0.1)
        engine = Engine(Lean(4, outer_lr=0.7, outer_momentum=0.5, compressor=None), [optimizer], workers)
        for step in range(20):
            gradients = (torch.arange(8.0) + step * workers.rank).sin().double().chunk(len(shapes))
            for p, gradient in zip(parameters, gradients, strict=True):
                p.grad = p.detach() + gradient[:, None]
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return torch.cat(parameters).detach()

    assert torch.equal(run([(8, 1)]), run([(4, 1), (4, 1)]))


@taking_turns(2)
def test_a_matrix_larger_than_a_bucket_syncs_as_its_parts_would_and_resumes_while_they_are_in_flight(workers):
    def run(shapes):
        parameters = [nn.Parameter(torch.zeros(shape, dtype=torch.float64)) for shape in shapes]
        optimizer = torch.optim.SGD(parameters, 0.1, 0.9)
        engine = Engine(Lean(4), [optimizer], workers)
        for step in range(20):
            gradients = (torch.arange(512 * 32.0).square() + step * workers.rank).sin().double().chunk(len(shapes))
            for p, gradient in zip(parameters, gradients, strict=True):
                p.grad = p.detach() + gradient.view_as(p)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        assert len(engine.runtimes[0].in_flight) == 2  # a bucket for each block
        return torch.cat(parameters).detach()

    assert torch.equal(run([(512, 32)]), run([(128, 32)] * 4))
    problem = replace(CHANGING, groups=(((512, 32), (3,)), ((5, 2),)))
    assert_resumes_bit_exactly(partial(Training, workers, Lean(4), problem, MOMENTUM), at=9)


@taking_turns(2, each=["stage", "frozen layer"])
def test_residuals_survive_a_change_of_the_layout(workers, case):
    """With a constant gradient that stops, the workers end where plain SGD does only if no residual is lost."""
    first, second = (nn.Parameter(torch.zeros(12, 1, dtype=torch.float64)) for _ in range(2))
    optimizer, gradient = torch.optim.SGD([first, second], 0.1), torch.linspace(1, 2, 12).double()[:, None]
    lean = Lean(Stages({0: 4, 10: 6}) if case == "stage" else 4, sgd_lr_scale=1.0, match_progress=False)
    engine = Engine(lean, [optimizer], workers)
    for step in range(200):
        first.requires_grad_(case == "stage" or step < 9)
        first.grad, second.grad = gradient * (step < 9), gradient * (step < 20) * (1 + 2 * workers.rank)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    torch.testing.assert_close(second.detach(), -0.1 * 20 * 2 * gradient)


@taking_turns(2)
def test_the_overlap_ends_with_the_period(workers):
    same(train(workers, Lean(3, overlap=5), MATRICES), train(workers, Lean(3, overlap=3), MATRICES), 0)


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
    for name in ("send_to_owners", "gather_from_owners"):

        def record(*arguments, name=name, launch=getattr(workers, name)):  # noqa: B008
            launched.append((name, threading.current_thread() is threading.main_thread()))
            return launch(*arguments)

        setattr(workers, name, record)
    usual, buckets.LARGEST = buckets.LARGEST, 60
    try:
        ours = steps_with_a_validation(workers)
        for step in (4, 5, 8):
            assert_resumes_bit_exactly(partial(Training, workers, Lean(4), MATRICES, MOMENTUM), step)
    finally:
        buckets.LARGEST = usual
    same(ours, simulate(2, steps_with_a_validation)[workers.rank], 0)
    pipeline = ["send_to_owners", *["send_to_owners", "gather_from_owners"] * 3, "gather_from_owners"]
    assert [name for name, on_main_thread in launched if not on_main_thread][: len(pipeline)] == pipeline


@on_workers(2)
def test_a_background_transfer_is_counted_when_it_is_joined_however_early_it_ends(workers):
    ended, before = threading.Event(), workers.payload

    def transfer():
        workers.all_gather(torch.zeros(5, dtype=torch.uint8))()
        ended.set()

    join = workers.run_in_background(transfer)
    assert ended.wait(60)
    assert workers.payload == before
    with workers.overhead():  # a validation may be the first to need the result
        join()
        join()
    assert workers.payload == before + 5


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
