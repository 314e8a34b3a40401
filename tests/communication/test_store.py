"""A frozen rank ends the others with an error after their timeout, also if it hosts the store."""

import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from random import Random

import pytest
import torch
import torch.distributed as dist

from lightning_slowmo import Gossip, Lean, SlowMo, Stages, SyncError, Workers, local_steps
from tests.harness import LIMIT, busy, run_trainers

STEPS, PLACES = 12, ("before the forward pass", "before the step", "after the step")
ALGORITHMS = SlowMo(sync_every=STEPS), Gossip(overlap=1), Lean(Stages({0: 6}))


def freeze():
    os.kill(os.getpid(), signal.SIGSTOP)


def outcome_of_the_other(victim, function, *arguments):
    """Return how the second of two ranks ends while the victim is frozen."""

    def end_both(processes):
        processes[1 - victim].join(LIMIT * busy())
        for rank in (1 - victim, victim):  # in this order, as the victim's end would end a hang
            processes[rank].kill()
            processes[rank].join(LIMIT)

    return run_trainers(2, function, *arguments, expect_failure=True, meanwhile=end_both)[1 - victim]


def train_until_frozen(rank, victim, seed, timeout):
    random, Workers.poll_seconds = Random(f"{victim}/{seed}"), 0.0  # the lease is renewed in every step
    point = victim, random.randrange(1, STEPS - 3), random.choice(PLACES)
    dist.init_process_group("gloo")
    net = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    with local_steps(net, optimizer, ALGORITHMS[seed % 3], Workers.from_world(timeout)):
        for step in range(STEPS):
            actions = (lambda: net(torch.full([4], rank + 1.0)).sum().backward(), optimizer.step, optimizer.zero_grad)
            for place, action in zip(PLACES, actions, strict=True):
                if (step, place) == point[1:]:
                    dist.barrier()  # the other rank must not have reached the sync yet
                if (rank, step, place) == point:
                    freeze()
                action()


@pytest.mark.processes
@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_a_rank_that_freezes_at_a_random_point_ends_the_other(victim, seed):
    outcome = outcome_of_the_other(victim, train_until_frozen, victim, seed, timedelta(seconds=3 * busy()))
    assert outcome.startswith(f"SyncError: Worker {1 - victim} lost the connection")


def call_a_frozen_store(rank):
    dist.init_process_group("gloo")
    workers = Workers.from_world()
    host = Path(f"/proc/{workers.gather_objects(os.getpid())[0]}/task")
    if rank == 0:
        freeze()
    while not all("(stopped)" in (thread / "status").read_text() for thread in host.iterdir()):
        time.sleep(0.01)
    workers.timeout = timedelta(seconds=0.2)
    for call in (
        lambda: workers._compare_and_set("lease", "", "1"),
        lambda: workers.timed_barrier("stop", 0.1),
    ):
        with pytest.raises(SyncError, match=r"The store has not answered within 0\.2 s"):
            call()


@pytest.mark.processes
@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs Linux")
def test_each_agreement_through_a_frozen_store_raises():
    assert outcome_of_the_other(0, call_a_frozen_store) is None
