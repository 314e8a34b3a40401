"""Schedules of ``sync_every``: what they are, and that training under them has their periods."""

import copy
import math
import pickle
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from lightning_slowmo import (
    BMUF,
    QPRSGD,
    QSR,
    AllReduce,
    DiLoCo,
    Engine,
    Gossip,
    LocalSGD,
    PostLocal,
    Ramp,
    SlowMo,
    SQuARM,
    Stages,
)
from lightning_slowmo.compression import QSGD
from lightning_slowmo.runtime.schedules import NEVER, momentum_warmup
from tests.algorithms import reference
from tests.algorithms.training import CHANGING, MOMENTUM, Problem, Training, differ, same, train
from tests.on_workers import taking_turns

KINDS = (LocalSGD, SlowMo, BMUF, DiLoCo, QPRSGD, SQuARM)

# Values ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("schedule", [PostLocal(2000), QSR(), QSR(2, 0.2, 10, 3), Stages({0: 1, 1000: 4, 5000: 12})])
@pytest.mark.parametrize("kind", KINDS)
def test_every_algorithm_with_a_period_accepts_a_schedule(kind, schedule):
    algorithm = kind(sync_every=schedule)
    twin = pickle.loads(pickle.dumps(algorithm))
    assert (twin, hash(twin), repr(twin)) == (algorithm, hash(algorithm), repr(algorithm))
    assert twin.sync_every == schedule
    assert eval(repr(schedule), {"PostLocal": PostLocal, "QSR": QSR, "Stages": Stages}) == schedule
    assert replace(algorithm, sync_every=replace(schedule)) == algorithm
    assert kind(sync_every=schedule) != kind(sync_every=12)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: PostLocal(-1), "start must be an integer of at least 0, got -1"),
        (lambda: PostLocal(10, 0), "every must be an integer of at least 1, got 0"),
        (lambda: QSR(base=0), "base must be an integer of at least 1, got 0"),
        (lambda: QSR(coefficient=math.inf), "coefficient must be a finite number of at least 0, got inf"),
        (lambda: QSR(warmup_steps=1.5), "warmup_steps must be an integer"),
        (lambda: QSR(warmup_every=0), "warmup_every must be an integer"),
        (lambda: Stages({}), "stages must be a mapping"),
        (lambda: Stages({1: 4}), "stages must begin at 0"),
        (lambda: Stages({0: 4, -1: 2}), "a step of stages must be an integer of at least 0"),
        (lambda: Stages({0: 1, 10: 0}), "sync_every of the stage that begins at 10 must be an integer of at least 1"),
        (lambda: Stages(12), "stages must be a mapping"),
        (lambda: Stages({0: 1}, by="batch"), "by must be 'step' or 'epoch', got 'batch'"),
        (lambda: LocalSGD("12"), "sync_every must be an integer of at least 1, or a schedule"),
        (lambda: LocalSGD(QSR(4), fragments=2), "fragments must be 1 with sync_every=QSR"),
        (lambda: DiLoCo(Stages({0: 2, 9: 8}), overlap=3), "overlap must be at most the 2 steps"),
        (lambda: SlowMo(sync_every=PostLocal(9, 6), fragments=4), "fragments must divide sync_every, which is 6"),
        (lambda: SlowMo(LocalSGD(QSR(4)), sync_every=12), "base must have a number of steps as sync_every"),
        (lambda: SlowMo(QPRSGD(PostLocal(4)), sync_every=PostLocal(4)), "base must have a number of steps"),
    ],
)
def test_bad_schedules_are_refused_with_what_is_allowed(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def cosine(steps, peak, warm_up=0):
    return [
        peak * (step + 1) / warm_up
        if step < warm_up
        else peak * 0.5 * (1 + math.cos(math.pi * (step - warm_up) / (steps - warm_up)))
        for step in range(steps)
    ]


def step_decay(steps, peak):
    return [peak * 0.5 ** (4 * step // steps) for step in range(steps)]


def rule(rates, base, alpha, warm_up=0, warm_up_every=1):
    """QSR's periods by the paper's equation: H = max(base, floor((alpha / eta)²)) at the start of each."""
    lengths, step = [], 0
    while step < len(rates):
        h = warm_up_every if step < warm_up else max(base, math.floor((alpha / rates[step]) ** 2))
        lengths.append(h)
        step += h
    return lengths


def test_the_outer_momentum_grows_over_the_first_hundred_syncs():
    assert momentum_warmup(0.9, 12) == Ramp({0: 0.0, 1200: 0.9})
    assert momentum_warmup(0.9, PostLocal(2000, 10)) == Ramp({2000: 0.0, 3000: 0.9})


def periods(schedule, rates):
    """Return the lengths of all periods of a run; the last one ends with the run."""
    lengths = []
    while (step := sum(lengths)) < len(rates):
        lengths.append(min(schedule.period(step, rates[step]), len(rates) - step))
    return lengths


def test_qsr_is_the_papers_equation():
    for rates in (cosine(400, 0.008), step_decay(400, 0.008)):
        *whole, last = periods(QSR(4, 0.0175), rates)  # the run may end in the middle of the last one
        *expected, longest = rule(rates, 4, 0.0175)
        assert whole == expected
        assert last == 400 - sum(whole) <= longest
        assert periods(QSR(4, 0.0175), rates)[0] == 4  # at the paper's peak rate (0.0175 / 0.008)² is 4.8
    assert periods(QSR(3, 0.0), [0.1] * 9) == [3, 3, 3]  # no coefficient: a constant period
    assert QSR(2, 0.2).period(0, 0.1) == 4
    assert QSR(2, 0.2).period(0, 0.05) == 4 * QSR(2, 0.2).period(0, 0.1)  # half the rate: four times the period
    assert QSR(2, 0.2).period(0, 0.0) == NEVER
    assert QSR(2, 0.0).period(0, 0.0) == 2
    assert QSR(2, 0.2, warmup_steps=10).period(9, 1e-9) == 2
    assert QSR(2, 0.2, warmup_steps=10, warmup_every=5).period(9, 1e-9) == 5
    assert QSR(2, 0.2, warmup_steps=10).period(10, 0.05) == 16


# Local steps after averaged gradients ---------------------------------------------------------------------------------

POST_LOCAL = {
    "local_sgd": lambda every: LocalSGD(every),
    "local_sgd, overlapped in fragments": lambda every: LocalSGD(every, overlap=1, fragments=2),
    "slowmo": lambda every: SlowMo(sync_every=every),
    "slowmo over gossip": lambda every: SlowMo(Gossip(), sync_every=every),
    "bmuf": lambda every: BMUF(every, block_momentum=0.5),
    "diloco": lambda every: DiLoCo(every, outer_momentum=0.9),
    "qprsgd": lambda every: QPRSGD(every),
    "squarm": lambda every: SQuARM("ring", every, QSGD(3, contractive=True)),
}
START = 9


@taking_turns(3, each=list(POST_LOCAL))
def test_post_local_is_allreduce_to_the_bit_and_then_the_algorithm_from_there(workers, case):
    make = POST_LOCAL[case]
    ours = train(workers, make(PostLocal(START, 4)), CHANGING, MOMENTUM)
    parts = Training(workers, AllReduce(), CHANGING, MOMENTUM)
    rows = []
    while parts.steps < len(CHANGING.rates):
        if parts.steps == START:
            parts.engine = Engine(make(4), [parts.optimizer], workers)
        parts.step()
        rows.append(parts.values())
    np.testing.assert_array_equal(ours, np.stack(rows))
    differ(ours, train(workers, make(4), CHANGING, MOMENTUM))


@taking_turns(
    2, each=[LocalSGD(PostLocal(6, 4)), SlowMo(sync_every=PostLocal(6, 4)), SlowMo(Gossip(), PostLocal(6, 4))]
)
def test_loading_an_earlier_state_returns_to_the_first_phase_and_repeats_the_run(workers, case):
    run = Training(workers, case, CHANGING, MOMENTUM)
    for _ in range(3):
        run.step()
    weights = [p.detach().clone() for p in run.parameters]
    shared, own = copy.deepcopy((run.engine.shared_state(), run.engine.local_state()))
    inner, went = copy.deepcopy(run.optimizer.state_dict()), run.trajectory()
    with torch.no_grad():
        torch._foreach_copy_(run.parameters, weights)
    run.optimizer.load_state_dict(inner)
    run.engine.load_state(shared)
    run.engine.load_state(own)
    run.steps = 3
    np.testing.assert_array_equal(run.trajectory(), went)


@taking_turns(2)
def test_post_local_may_start_at_step_0_or_never(workers):
    np.testing.assert_array_equal(
        train(workers, SlowMo(sync_every=PostLocal(0, 4)), CHANGING), train(workers, SlowMo(sync_every=4), CHANGING)
    )
    np.testing.assert_array_equal(
        train(workers, DiLoCo(PostLocal(10**6, 4)), CHANGING), train(workers, AllReduce(), CHANGING)
    )


# Stages and QSR -------------------------------------------------------------------------------------------------------

OUTER = {
    "local_sgd": (lambda every: LocalSGD(every), reference.Average, "maintain"),
    "slowmo": (lambda every: SlowMo(sync_every=every, slow_momentum=0.6), partial(reference.SlowMo, 0.6), "reset"),
    "bmuf": (lambda every: BMUF(every, 0.5), partial(reference.BMUF, 0.5), "reset"),
    "diloco": (lambda every: DiLoCo(every, outer_momentum=0.9), reference.DiLoCo, "maintain"),
}

STEPS = 40
COSINE, DECAY = (
    Problem((((3, 2), ()), ((7,),)), tuple((rate, rate / 2) for rate in rates), seed=3)
    for rates in (cosine(STEPS, 0.1, warm_up=6), step_decay(STEPS, 0.1))
)
"""Of two groups, the larger rate counts."""

SCHEDULED = {
    "cosine": (COSINE, QSR(2, 0.16, 6), rule([rates[0] for rates in COSINE.rates], 2, 0.16, 6, 2)),
    "steps": (DECAY, QSR(2, 0.16), rule([rates[0] for rates in DECAY.rates], 2, 0.16)),
    "stages": (DECAY, Stages({0: 1, 5: 3, 14: 5}), [1] * 5 + [3] * 3 + [5] * 6),
}


@taking_turns(3, each=[(a, b) for a in OUTER for b in SCHEDULED])
def test_training_follows_the_reference_at_the_schedules_periods(workers, case):
    (make, outer, buffers), (problem, schedule, lengths) = OUTER[case[0]], SCHEDULED[case[1]]
    assert len(set(lengths)) > 2
    ours = train(workers, make(schedule), problem, MOMENTUM)
    inner = partial(reference.SGD, 0.9)
    paper = reference.trajectory(problem, workers.size, lengths, outer(), inner, buffers)
    same(ours, paper[workers.rank])


@taking_turns(2, each=["gossip inside", "averages between", "gossip of differences", "overlapped"])
def test_qsr_keeps_a_period_once_it_has_started(workers, case):
    problem, schedule, lengths = SCHEDULED["cosine"]
    algorithm = {
        "gossip inside": SlowMo(Gossip(), sync_every=schedule),
        "averages between": SlowMo(LocalSGD(1), sync_every=schedule),
        "gossip of differences": QPRSGD(schedule, transport="gossip"),
        "overlapped": LocalSGD(schedule, overlap=1),
    }[case]
    run = Training(workers, algorithm, problem, MOMENTUM)
    ends = [0]
    while run.steps < STEPS:
        run.step()
        if run.engine.runtimes[0].syncs == len(ends):
            ends.append(run.steps)
    assert np.diff(ends).tolist() == lengths[: len(ends) - 1]
    assert len(ends) >= len(lengths)


@taking_turns(2)
def test_another_period_applies_from_the_next_one_on_after_a_resume(workers):
    first, second = (Training(workers, SlowMo(sync_every=every), CHANGING) for every in (4, 6))
    for _ in range(8):
        first.step()
    second.engine.load_state(first.engine.shared_state())
    second.engine.load_state(first.engine.local_state())
    for _ in range(12):
        second.step()
    assert second.engine.total.count == 2


@taking_turns(2)
def test_stages_by_epoch_follow_the_epoch_that_is_set(workers):
    run = Training(workers, LocalSGD(Stages({0: 1, 1: 2, 3: 4}, by="epoch")), CHANGING)
    ends = []
    for epoch in range(6):
        run.engine.runtimes[0].epoch = epoch
        for _ in range(4):
            before = run.engine.total.count
            run.step()
            if run.engine.total.count > before:
                ends.append(run.steps)
    assert ends == [1, 2, 3, 4, 6, 8, 10, 12, 16, 20, 24]


@pytest.mark.parametrize("sync_every", [12, 10**9])
def test_too_many_fragments_are_refused_at_once(sync_every):
    with pytest.raises(ValueError, match="fragments must be at most 65536, got 1000000000"):
        LocalSGD(sync_every, fragments=10**9)
