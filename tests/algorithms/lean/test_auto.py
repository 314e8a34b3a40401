"""``sync_every="auto"``: the choice of period and overlap from timings, and a run on gloo over a delayed link."""

import threading
import warnings
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from lightning_slowmo import PRESETS, Lean, Workers
from lightning_slowmo.costs.period_tuner import LONGEST, WINDOW, Timing, choose
from lightning_slowmo.plan import written
from tests.algorithms.training import CONSTANT, MOMENTUM, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import on_workers, taking_turns


def follow(timings, max_overlap=LONGEST):
    """Return the period and overlap after each timing, once there is a whole window of them."""
    chosen = [(2, min(1, max_overlap))]
    for count in range(WINDOW, len(timings) + 1):
        chosen.append(choose(timings[:count][-WINDOW:], *chosen[-1], max_overlap))
    return chosen[1:]


@pytest.mark.parametrize(
    ("timing", "max_overlap", "expected"),
    [
        (Timing(1.0, 0.01, 0.001), LONGEST, (2, 1)),
        (Timing(1.0, 8.0, 0.001), LONGEST, (10, 2)),
        (Timing(1.0, 9.0, 0.001, latency=1.0), LONGEST, (10, 3)),
        (Timing(1.0, 10.0, 0.001, latency=10.0), LONGEST, (12, 12)),
        (Timing(1.0, 0.5, 0.39), LONGEST, (8, 1)),
        (Timing(0.001, 0.0001, 0.1), LONGEST, (24, 1)),
        (Timing(1.0, 0.74, 0.0), 0, (15, 0)),
        (Timing(0.001, 100.0, 0.0), LONGEST, (LONGEST, LONGEST)),
    ],
    ids=[
        "fast link",
        "slow link",
        "slow and far",
        "fast and far",
        "slow sync",
        "tiny steps",
        "no overlap",
        "unusable link",
    ],
)
def test_the_shortest_schedule_that_hides_the_sync_is_chosen(timing, max_overlap, expected):
    assert follow([timing] * 3, max_overlap)[-1] == expected


def test_a_slower_or_faster_link_is_followed_once_a_window_of_syncs_agrees():
    fast, slow = Timing(1.0, 0.8, 0.0), Timing(1.0, 8.0, 0.0)
    assert [period for period, _ in follow([fast] * 3 + [slow] * 3 + [fast] * 3)] == [2, 2, 2, 10, 10, 10, 2]


@pytest.mark.parametrize("stalled", ["step", "transfer", "compute"])
@pytest.mark.parametrize("syncs", [1, 2], ids=["one in flight", "two in flight"])
def test_one_stall_does_not_change_the_schedule(stalled, syncs):
    usual = Timing(1.0, 5.0, 0.1)
    assert set(follow([usual] * 3 + [usual._replace(**{stalled: 500.0})] * syncs + [usual] * 3)) == {(6, 2)}


def test_only_the_link_lengthens_the_period_beyond_that_of_lean():
    assert choose([Timing(0.01, 0.001, 1.0)], 2, 1, longest_for_compute=6) == (6, 1)
    assert choose([Timing(0.01, 0.1, 1.0)], 2, 1, longest_for_compute=6) == (12, 2)


def test_noise_hardly_changes_the_schedule():
    noise = np.random.default_rng(0).uniform(0.93, 1.07, size=(200, 3))
    assert len(set(follow([Timing(*row) for row in noise * (1.0, 8.0, 0.01)]))) <= 3


@taking_turns(2)
def test_simulated_workers_have_no_link_and_take_the_shortest_schedule(workers):
    same(train(workers, PRESETS["lean_auto"], CONSTANT), train(workers, Lean(2, overlap=1), CONSTANT), 0)
    assert_resumes_bit_exactly(lambda: Training(workers, PRESETS["lean_auto"], CONSTANT), 5)


@on_workers(2)
def test_a_validation_is_not_taken_for_link_time(workers):
    """Without lanes, no thread times the transfer. Steps take 0.1 s, the link no time, and one pause 30 s."""
    workers, now = Workers(workers.group, workers.control), [0.0]
    training = Training(workers, PRESETS["lean_auto"], CONSTANT)
    with patch("time.perf_counter", lambda: now[0]):
        for step in range(len(CONSTANT.rates)):
            now[0] += 30.1 if step == 12 else 0.1
            training.step()
    training.engine.finish()
    (runtime,) = training.engine.runtimes
    assert len(runtime.timings) == WINDOW
    assert runtime.stages == [[0, 2, 1]]


class Clock(threading.local):
    """A clock for each thread, which moves only when the test advances it."""

    now = 0.0

    def taking(self, seconds, function):
        """Return a function that also advances its thread's clock."""

        def timed(*arguments):
            self.now += seconds
            return function(*arguments)

        return timed


@on_workers(2)
def test_workers_agree_on_a_schedule_that_reproduces_the_run(workers):
    """The link is slow, and the ranks measure different times: alone, each would choose another schedule."""
    problem, all_gather, clock = replace(CONSTANT, rates=CONSTANT.rates * 2), workers.all_gather, Clock()
    workers.all_gather = clock.taking((0.3, 0.4)[workers.rank], all_gather)
    training = Training(workers, PRESETS["lean_auto"], problem, MOMENTUM)
    training.step = clock.taking((0.01, 0.02)[workers.rank], training.step)
    with warnings.catch_warnings(record=True) as caught, patch("time.perf_counter", lambda: clock.now):
        warnings.simplefilter("always")
        measured = training.trajectory()
    training.engine.finish()
    workers.all_gather, (runtime,) = all_gather, training.engine.runtimes
    assert len(set(workers.gather_objects(runtime.summary()))) == 1
    agreed = Timing(*runtime.timings[-1])
    assert (agreed.step, agreed.latency) == pytest.approx((0.02, 0.3))
    assert runtime.metrics()["sync/period"] >= runtime.metrics()["sync/overlap"] >= 12
    assert sum("can cost accuracy" in str(warning.message) for warning in caught) == (workers.rank == 0)
    same(train(workers, written(f"Lean({runtime.summary().partition(': ')[2]})"), problem, MOMENTUM), measured, 0)
    resumed = Training(workers, PRESETS["lean_auto"], problem, MOMENTUM)
    resumed.engine.load_state(training.engine.shared_state())
    assert resumed.engine.runtimes[0].summary() == runtime.summary()
