"""The lease: processes of any speed agree after the same step, soon, and with few polls of the store."""

from random import Random

import pytest
import torch

from lightning_slowmo import Engine, LocalSGD, Workers, together
from lightning_slowmo.engine.membership import lease
from lightning_slowmo.engine.membership.lease import Lease


@pytest.mark.parametrize("seed", range(20))
def test_processes_of_any_speed_agree_after_the_same_step_within_a_lease_of_the_fastest(seed, monkeypatch):
    now, random, workers = 0.0, Random(seed), Workers.simulated(3)
    monkeypatch.setattr(lease.time, "monotonic", lambda: now)
    leases, steps, agreed = together(workers, Lease), [0, 0, 0], {}
    for each in workers:
        each.poll_seconds = 1.0
    for _ in range(random.randrange(2000)):
        now += 0.004
        (rank,) = random.choices(range(3), [1, 5, 20])
        steps[rank] += 1
        assert not leases[rank].ends_after(steps[rank], agreement=0)
    furthest = max(steps)
    leases[random.randrange(3)].close(agreement=0)
    while running := [rank for rank in range(3) if rank not in agreed]:
        steps[rank := random.choice(running)] += 1
        assert steps[rank] <= furthest + 1 / 0.004
        if leases[rank].ends_after(steps[rank], agreement=0):
            agreed[rank] = steps[rank]
    assert agreed[0] == agreed[1] == agreed[2]
    assert furthest < agreed[0]


def test_a_sync_before_the_end_of_a_closed_lease_makes_the_closing_void():
    first, second = together(Workers.simulated(2), Lease)
    assert not first.ends_after(1, agreement=0)
    second.close(agreement=0)
    assert not first.ends_after(3, agreement=1)
    assert not second.ends_after(3, agreement=1)


@pytest.mark.parametrize(("round_trip", "polls"), [(0.001, 40), (0.1, 8), (1.0, 4)])
def test_all_ranks_poll_less_often_if_one_has_a_slow_round_trip(round_trip, polls, monkeypatch):
    clocks, polled, current = [0.0, 0.0], [[], []], [0]
    monkeypatch.setattr(lease.time, "monotonic", lambda: clocks[current[0]])

    def train(workers):
        def poll(*arguments):
            polled[workers.rank].append(step)
            clocks[workers.rank] += round_trip * workers.rank
            return compare_and_set(*arguments)

        optimizer = torch.optim.SGD([p := torch.nn.Parameter(torch.zeros(1))], lr=0.1)
        compare_and_set, workers._compare_and_set = workers._compare_and_set, poll
        workers.poll_seconds, p.grad = 1.0, torch.ones(1) * workers.rank
        engine = Engine(LocalSGD(40), [optimizer], workers)
        for step in range(400):  # noqa: B007
            engine.after_backward()
            optimizer.step()
            current[0] = workers.rank
            clocks[workers.rank] += 0.25
            engine.after_step()

    together(Workers.simulated(2), train)
    first, second = (sum(step >= 240 for step in steps) for steps in polled)  # in 40 seconds, once leases have grown
    assert first == pytest.approx(polls, abs=1.5)
    assert second <= first  # it follows in the first worker's leases
