"""Real gossiping processes: a stalled worker holds up only its peers, and requests and failures still reach all."""

import logging
import os
import signal
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from lightning_utilities.core import rank_zero
from torch.utils.data import DataLoader, IterableDataset

from lightning_slowmo import (
    Engine,
    Gossip,
    NoLoCo,
    SlowMo,
    SlowMoStrategy,
    SQuARM,
    SyncError,
    Threshold,
    Workers,
    together,
)
from lightning_slowmo.communication import calls
from lightning_slowmo.presets import PRESETS
from tests.engine.small_loop import train
from tests.harness import busy, run, run_trainers
from tests.on_workers import on_workers, timeout
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.processes

STALL, SLOW_PERIOD, STEPS = 9, 15, 18

LEADS = {
    "overlap": (Gossip(overlap=4), 4, {}),
    "noloco": (NoLoCo(5), 5, {}),
    "squarm": (replace(PRESETS["squarm_sgd"], sync_every=5), 5, {}),
    "dpsgd under slow updates": (SlowMo(PRESETS["dpsgd"], SLOW_PERIOD), 2, {}),
    "a time limit": (Gossip(overlap=4), 4, {"max_time": "01:00:00:00"}),
    "nodes": (SlowMo(Gossip(overlap=3), SLOW_PERIOD), 3, {"processes_per_worker": 2}),
}
"""Algorithms, and the steps that some worker can finish without any message of one that is stalled."""


class StallsUntilOthersLead(Callback):
    """The last rank takes no step until another one has finished several more."""

    def __init__(self, file, lead):
        self.file, self.lead = Path(file), lead

    def on_train_batch_start(self, trainer, *_):
        deadline = time.monotonic() + timeout().total_seconds()
        while (trainer.global_step, trainer.global_rank) == (STALL, trainer.world_size - 1) and not self.file.exists():
            assert time.monotonic() < deadline, f"{self.file.name}: the others wait for the stalled worker"
            time.sleep(0.01)

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == STALL + self.lead:
            self.file.touch()


def fit_with_a_stall(rank, folder):
    models = []
    for name, (algorithm, lead, options) in LEADS.items():
        for callbacks in ([StallsUntilOthersLead(f"{folder}/{name}", lead)], []):
            strategy = SlowMoStrategy(algorithm, processes_per_worker=options.get("processes_per_worker", 1))
            fitting = trainer(4, strategy, max_epochs=1, callbacks=callbacks, max_time=options.get("max_time"))
            fitting.fit(module := Regression(batch_norm=True), data(rank, 4 * STEPS))
            models.append(numbers(module))
    return models


def test_workers_run_ahead_of_a_stalled_one_and_reach_the_same_weights(tmp_path):
    first, *others = run_trainers(4, fit_with_a_stall, str(tmp_path), limit=180)
    assert all(other == first for other in others)
    assert first[::2] == first[1::2]


def run_ahead_of_a_receiver(rank, folder):
    """Rank 2 stalls. Rank 1 sends to it, and receives from rank 0, whose message of step 7 does not depend on it."""
    file, deadline = Path(folder, "ahead"), time.monotonic() + timeout().total_seconds()

    def stall(step, _):
        if (step, rank) == (8, 1):
            file.touch()
        while (step, rank) == (6, 2) and not file.exists():
            assert time.monotonic() < deadline, "rank 1 waits for the worker that it sends to"
            time.sleep(0.01)

    directed_ring = (0.5 * (torch.eye(3) + torch.eye(3).roll(1, 0))).tolist()
    train(Workers.from_world(timeout()), torch.nn.Linear(4, 4), Gossip(directed_ring, overlap=1), 12, stall)


def test_an_overlapped_round_does_not_wait_for_the_worker_that_it_sends_to(tmp_path):
    run(3, run_ahead_of_a_receiver, str(tmp_path))


class Disturbs(Callback):
    """Makes the first rank a straggler; the last one stops, or gets SLURM's signal."""

    def __init__(self, what):
        self.what, self.saves = what, []

    def on_train_start(self, trainer, _):
        trainer.strategy._stopping.requeue = lambda *_: self.save(trainer)

    def save(self, trainer):
        self.saves.append(trainer.global_step)
        trainer.strategy.engine.enter_consensus()
        trainer.should_stop = True

    def on_train_batch_start(self, trainer, *_):
        time.sleep(0.02 if trainer.global_rank == 0 else 0.002)
        if (trainer.global_step, trainer.global_rank) == (12, 2) and self.what == "stop":
            trainer.strategy.engine.request("stop")
        elif (trainer.global_step, trainer.global_rank) == (12, 2) and self.what == "SLURM":
            trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)


def fit_with_requests(rank, folder):
    Workers.poll_seconds, found = 0.1, {}
    for name, algorithm in {"osgp": Gossip(overlap=2), "squarm": SQuARM(sync_every=7, trigger=Threshold())}.items():
        for what in ("stop", "SLURM", "clock"):
            callbacks = [disturbs := Disturbs(what)]
            timed = {"max_time": timedelta(seconds=1 + 100 * rank), "enable_checkpointing": True}
            if what == "clock":
                interval = timedelta(seconds=0.3)
                callbacks.append(ModelCheckpoint(f"{folder}/{name}", train_time_interval=interval, save_top_k=-1))
            fitting = trainer(3, SlowMoStrategy(algorithm), callbacks=callbacks, **(timed if what == "clock" else {}))
            fitting.fit(Regression(), data(rank, 4 * 500))
            found[name, what] = fitting.global_step, disturbs.saves
    return found


def test_a_request_or_a_clock_of_one_rank_is_served_after_the_same_step_on_all(tmp_path):
    first, *others = run_trainers(3, fit_with_requests, str(tmp_path), limit=180)
    assert all(other == first for other in others)
    for name in ("osgp", "squarm"):
        assert 12 < first[name, "stop"][0] <= 12 + 16
        assert 12 < first[name, "SLURM"][1][0] <= 12 + 16
        assert first[name, "clock"][0] <= 50 + 16  # the straggler's steps in a second, and the others' lead
        assert any((tmp_path / name).glob("*.ckpt"))


def one_sided_run(workers):
    """One worker overwrites a layer, and another runs out of batches."""
    net = torch.nn.Linear(4, 4).double()
    net.forward = lambda x: torch.nn.functional.linear(x.double(), net.weight, net.bias)
    for p in net.parameters():
        p.data.fill_(0.1)

    def overwrite(step, _):
        if (step, workers.rank) == (6, 1):
            net.weight.data.fill_(3.0)

    loop = train(workers, net, SQuARM(sync_every=2, trigger=Threshold()), 13 if workers.rank == 2 else 20, overwrite)
    return net.weight.detach(), loop.report.count


@on_workers(4, each=["one machine", "two machines"])
def test_changes_of_single_workers_give_the_weights_of_simulated_workers(workers, case):
    if case == "two machines":  # answers to calls pass through a relay
        workers = Workers.from_world(timeout(), machine=workers.rank // 2)
    workers.poll_seconds = 0.1
    weight, syncs = one_sided_run(workers)
    expected, _ = together(Workers.simulated(4), one_sided_run)[workers.rank]
    torch.testing.assert_close(weight, expected, rtol=0, atol=1e-12)
    assert syncs == 10


def lose_a_worker_over_nccl(rank):
    workers, calls.PROBE_SECONDS = Workers.from_world(timedelta(seconds=120 * busy())), 0.2
    optimizer = torch.optim.SGD([p := torch.nn.Parameter(torch.zeros(3))], lr=0.1)
    engine, p.grad = Engine("sgp", [optimizer], workers), torch.ones(3) * rank
    try:
        for step in range(100):
            if step == 5:  # the peers of a lost worker wait forever
                workers.over_nccl = True
                dist.batch_isend_irecv = Mock(return_value=[Mock(is_completed=lambda: False)])
            if (step, rank) == (5, 1):
                os.kill(os.getpid(), signal.SIGKILL)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
    except SyncError as error:
        workers.over_nccl = False
        workers.close()
        return str(error)


def test_a_wait_for_nccl_in_a_round_ends_when_a_worker_is_lost():
    first, died, third = run(3, lose_a_worker_over_nccl, expect_failure=True)
    assert died == f"died with exit code {-signal.SIGKILL}"
    for text in (first, third):
        assert "lost the connection" in text
        assert "no answer within" not in text


def fail_between_rounds(rank):
    """Rank 1 fails after the first round. The others need no message of it for a million steps."""
    net, workers = torch.nn.Linear(4, 4), Workers.from_world(timeout())

    def lengthen_period(step, loop):
        if step == 2:
            loop.engine.runtimes[0].sync_every = 10**6
        if (step, rank) == (4, 1):
            workers.abort(ValueError("on purpose"))
            workers.close()
            raise SystemExit

    with pytest.raises(SystemExit if rank == 1 else SyncError):
        train(workers, net, NoLoCo(2), 10**6, lengthen_period)
    workers.close()
    dist.barrier()


def test_an_error_on_one_worker_ends_the_workers_that_are_not_its_peers():
    run(3, fail_between_rounds)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(data(0))


def first_lines(rank):
    lines = []
    rank_zero.log.setLevel(logging.INFO)
    rank_zero.log.addFilter(lambda record: lines.append(record.getMessage()))
    for options, loader in (({}, data(rank)), ({"on_nonfinite": "skip"}, data(rank)), ({}, DataLoader(Stream(), None))):
        trainer(2, SlowMoStrategy("sgp", **options), max_epochs=1).fit(Regression(), loader)
    return [line.partition("a gossip round waits for ")[2] for line in lines if line.startswith("Gossip with")]


def test_the_first_line_names_a_setting_for_which_every_round_waits_for_all_workers():
    peers, skip, stream = run_trainers(2, first_lines)[0]
    assert peers == stream == "its peers only"
    assert skip.startswith("all workers, because on_nonfinite='skip'")
