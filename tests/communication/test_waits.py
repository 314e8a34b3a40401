"""A long wait, and a signal that a straggler delays, explain themselves once."""

import logging
import signal
import time

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.utilities.exceptions import SIGTERMException

from lightning_slowmo import Gossip, LocalSGD, SlowMoStrategy, Workers
from lightning_slowmo.communication import waits
from lightning_slowmo.communication.waits import Status, who_is_missing
from tests.engine.small_loop import train
from tests.harness import run, run_trainers
from tests.on_workers import timeout
from tests.strategies.models import Regression, data, trainer


def listen():
    """Shorten the waits, and return the list of the explanations."""
    waits.LONG_WAIT, waits.LATE_SIGNAL, waits.STATUS_SECONDS, lines = 1.0, 1.0, 0.05, []
    waits.log.setLevel(logging.WARNING)
    waits.log.addFilter(lambda record: lines.append(record.getMessage()))
    return lines


def stall_until(condition):
    deadline = time.monotonic() + timeout().total_seconds()
    while not condition():
        assert time.monotonic() < deadline, "nothing was explained"
        time.sleep(0.02)
    time.sleep(5 * waits.STATUS_SECONDS)  # time for a repetition


def wait_for_a_stalled_rank(rank):
    lines, store, found = listen(), dist.distributed_c10d._get_default_store(), []
    waits.log.filters.insert(0, lambda record: store.set(record.getMessage().partition(" has")[0], "") or True)
    for algorithm in (LocalSGD(4), Gossip(overlap=1)):

        def stall(step, _):
            if (step, rank) == (6, 1):
                store.delete_key("Rank 0")
                stall_until(lambda: store.check(["Rank 0"]))

        train(workers := Workers.from_world(timeout()), torch.nn.Linear(4, 4), algorithm, 12, stall)
        workers.close()
        found.append([line for line in lines if "at step 8." in line])
        lines.clear()
    return found


@pytest.mark.processes
def test_a_long_wait_names_its_collective_and_the_missing_rank_with_its_step():
    (blocking,), (overlapped,) = run(2, wait_for_a_stalled_rank)[0]
    assert "for the control all-gather that starts a sync" in blocking
    assert "for the tensors of a sync" in overlapped
    for line in (blocking, overlapped):
        assert line.startswith("Rank 0 has waited")
        assert "Missing: rank 1 (last seen at step 6)." in line


def test_ranks_that_wait_themselves_are_missing_only_if_all_wait():
    own, others = Status(8, "a sync"), {1: Status(7, "a barrier"), 2: Status(8, "a sync")}
    assert who_is_missing(own, others | {3: Status(5)}).startswith("Missing: rank 3 (last seen at step 5).")
    assert who_is_missing(own, others).startswith("Missing: rank 1 (waits for a barrier, at step 7).")
    assert "the network is slow" in who_is_missing(own, {2: own})
    assert "and 92 more." in who_is_missing(own, dict.fromkeys(range(100), Status()))
    assert "The store does not answer" in who_is_missing(own, {})


def terminate_a_straggler(rank):
    lines = listen()

    class Straggling(Regression):
        def on_train_batch_start(self, *_):
            if (self.global_step, rank) == (5, 1):
                stall_until(lambda: self.trainer.strategy.workers._monitor._read_others()[0].step == 8)
                signal.raise_signal(signal.SIGTERM)
                stall_until(lambda: any("was asked" in line for line in lines))

    with pytest.raises(SIGTERMException):
        trainer(2, SlowMoStrategy(LocalSGD(4)), max_epochs=1).fit(Straggling(), data(rank, 64))
    return [line for line in lines if "was asked" in line]


@pytest.mark.processes
def test_a_signal_that_a_straggler_delays_says_that_the_last_checkpoint_stays():
    (line,) = run_trainers(2, terminate_a_straggler)[1]
    assert line.startswith("Rank 1 was asked to terminate")
    assert "Behind: rank 1 (step 5)." in line
    assert line.endswith("the last complete one stays.")
