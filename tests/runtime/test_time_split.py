"""The parts of a run's time: from given durations, and in processes of which one sleeps."""

import logging
import time
from collections import Counter
from dataclasses import replace
from logging.handlers import BufferingHandler
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import SyncReport, Workers, local_steps
from lightning_slowmo.communication.wait_clock import Interval
from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.runtime import time_split
from lightning_slowmo.runtime.time_split import TimeSplit
from lightning_slowmo.strategies.fit.sync_log import hook_metrics
from tests.harness import run
from tests.on_workers import simulate

PAYLOADS = {"quantized": 75e6, "quantized_2bit": 42e6, "lean": 52e6}
SETTING = Setting("quantized", 135_000_000, 2, "gpu", elementwise=True, sharded=False, steps=0, payloads=PAYLOADS)


@pytest.fixture
def lines(monkeypatch):
    logger, handler = time_split.log, BufferingHandler(100)
    monkeypatch.setattr(logger, "handlers", [handler])
    monkeypatch.setattr(logger, "isEnabledFor", lambda level: True)
    return lambda: [record.getMessage() for record in handler.buffer]


def split_of(steps, link, rank=0, setting=lambda: SETTING, paused=(0, 0), **more):
    """Return a rank's split after steps in which each rank computes for some seconds, and all then wait for a link."""
    split = TimeSplit(setting, logs=True)
    split.places = [(0, "first"), (8, "second")]
    for computing in map(np.array, steps):
        busy = computing + paused
        waiting = busy.max() - busy + link
        ranks = [
            Interval(1, each, wait, 75_000_000, in_flight=wait, paused=pause, **more)
            for each, wait, pause in zip(computing, waiting, paused, strict=True)
        ]
        split.add(ranks[rank], np.concatenate([interval.times for interval in ranks]))
    return split


@pytest.mark.parametrize(("rank", "parts"), [(0, (10, 20, 60)), (1, (30, 0, 60))])
def test_a_slow_rank_and_a_slow_link_are_told_apart(rank, parts):
    report = split_of([(1, 3)] * 10, link=6, rank=rank).added_to(SyncReport())
    assert (report.computing_seconds, report.rank_wait_seconds, report.link_wait_seconds) == parts
    assert report.link_rate == report.metrics()["sync/link_rate"] == 100e6


def test_ranks_that_are_late_in_turn_blame_neither_the_link_nor_one_of_them(lines):
    split_of([(1, 2), (2, 1)] * 5, link=0).explain()
    (line,) = lines()
    assert "computed for 75 % of its time, and waited 25 % for other ranks and 0 % for the link" in line
    assert "slowest" not in line


def test_the_explanation_comes_once_without_the_first_steps_and_again_at_the_end(lines):
    split_of([(50, 50)] * 12 + [(1, 3)] * 88, link=6).explain()
    so_far, in_all = lines()
    assert so_far == (
        "So far, this process has computed for 11 % of its time, and waited 22 % for other ranks and 67 % for the "
        "link, which has reached 100 Mbit/s. Rank 8 on second is the slowest, and leaves the fastest idle for 22 %. "
        'With strategy="lean", it would be an estimated 3.0 times as fast, for 2.4 GB more memory and perhaps some '
        "loss."
    )
    assert in_all.startswith("In all, this process has computed for 47 %")
    assert in_all.endswith(so_far[so_far.index("With strategy") :])


def test_work_that_one_rank_does_now_and_then_does_not_make_it_the_slowest(lines):
    split_of([(1, 1)] * 9 + [(20, 1)], link=0).explain()
    (line,) = lines()
    assert "slowest" not in line


def test_the_wait_for_a_longer_pause_belongs_to_no_part():
    report = split_of([(1, 3)] * 10, link=6, paused=(0, 50)).added_to(SyncReport())
    assert (report.computing_seconds, report.rank_wait_seconds, report.link_wait_seconds) == (10, 20, 60)


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"buffers": 225_000_000}, "buffers, are 75 % of the bytes"),
        ({"buffers": 5_000_000}, 'strategy="lean"'),
        ({"elsewhere": 5}, "in other collectives"),
    ],
    ids=str,
)
def test_no_setting_is_advised_against_a_wait_that_it_would_not_shorten(lines, more, said):
    split_of([(1, 1)] * 40, link=6, **more).explain()
    _, line = lines()
    assert said in line
    assert line.count("strategy=") == said.count("strategy=")


def test_beside_a_wait_that_cannot_be_timed_the_figures_stay_and_no_rank_is_blamed(lines):
    split = split_of([(1, 3)] * 40, link=6, untimed=Counter(send=1, recv=1))
    split.explain()
    assert lines()[-1] == (
        "In all, this process has computed for 11 % of its time, and waited 22 % for other ranks and 67 % for the "
        "link, which has reached 100 Mbit/s. Its waits in recv and send cannot be timed, and count as computing."
    )
    assert split.added_to(SyncReport()).computing_seconds == 40


def test_a_link_for_which_the_steps_hardly_wait_gets_no_rate(lines):
    split = split_of([(100, 100)] * 40, link=6)
    split.explain()
    assert "6 % for the link. " in lines()[-1]
    assert split.added_to(SyncReport()).link_rate is None


def test_the_estimated_gain_leaves_the_waits_in_other_collectives_as_they_are(lines):
    split_of([(1, 1)] * 40, link=6, elsewhere=2.5).explain()
    assert "an estimated 2.0 times as fast" in lines()[0]


def test_a_failing_estimate_ends_no_run(lines):
    split_of([(1, 1)] * 40, link=6, setting=lambda: 1 / 0).explain()
    _, line = lines()
    assert "ZeroDivisionError" in line


def train(name, steps, pause=0.0, workers=None, model=None):
    torch.manual_seed(0)
    model = model or (nn.Linear(64, 64) if workers else DistributedDataParallel(nn.Linear(64, 64)))
    optimizer = torch.optim.Adam(model.parameters())
    torch.manual_seed(workers.rank if workers else torch.distributed.get_rank())
    with local_steps(model, optimizer, name, workers) as loop:
        for _ in range(steps):
            time.sleep(pause)
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return loop.report


def test_what_is_not_measured_is_none():
    simulated = simulate(2, lambda workers: train("slowmo", 13, workers=workers))
    for report in [*simulated, train("slowmo", 13, workers=Workers())]:
        assert report.computing_seconds is report.rank_wait_seconds is report.link_wait_seconds is None
        assert "sync/link_rate" not in report.metrics()


def test_an_entry_for_which_no_times_have_arrived_logs_none():
    logged = split_of([(1, 1)], link=0).added_to(SyncReport(10, seconds=0.0))
    assert hook_metrics(logged, SyncReport())["sync/link_wait_seconds"] == 0
    later = hook_metrics(replace(logged, bytes_sent=30), logged)
    assert (later["sync/bytes_sent"], [name for name in later if "seconds" in name]) == (20, [])


def count_measured_passes(rank):
    for steps, expected in (14, 11), (215, 209):  # the first pass has no start, and the last ones are not exchanged
        with patch.object(TimeSplit, "add", autospec=True, side_effect=TimeSplit.add) as add:
            train("quantized", steps)
        assert add.call_count == expected


@pytest.mark.processes
def test_quantized_exchanges_its_times_less_often_in_a_long_run():
    run(2, count_measured_passes)


def with_a_sleeping_rank(rank):
    logger, handler = logging.getLogger("lightning.pytorch"), BufferingHandler(1000)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    for name in ("quantized", "slowmo", "lean", "sgp"):
        handler.flush()
        report = train(name, 14, pause=0.15 * rank)
        said = [text for record in handler.buffer if (text := record.getMessage()).startswith("In all")]
        assert len(said) == 1 - rank, name
        if rank == 0:
            assert "Rank 1 on" in said[0], name
            assert report.rank_wait_seconds > report.link_wait_seconds, name
    model = DistributedDataParallel(nn.Linear(64, 64))
    assert train("quantized", 14, model=model).seconds is not None
    assert train("quantized", 2, model=model).seconds is None  # neither measured yet, nor the earlier loop's
    if rank == 0:
        with pytest.warns(UserWarning, match="has never run"):
            train("quantized", 0)
    else:
        train("quantized", 0)


@pytest.mark.processes
def test_the_rank_that_sleeps_is_named_and_the_other_has_waited_for_it():
    run(2, with_a_sleeping_rank)
