"""Every preset on a GPU, over NCCL and over gloo with staged copies, against the same run on the CPU."""

from __future__ import annotations

import os
import signal
import time
from datetime import timedelta

import pytest
import torch
from torch.nn import Parameter

from lightning_slowmo import Engine, LocalSGD, SlowMo, SyncError, Workers
from tests.gpu.cases import CASES, train
from tests.gpu.on_one_card import BOTH, join, run

pytestmark = pytest.mark.gpu

DRAWS = {"qprsgd", "qprsgd_gossip", "sketched_sgd", "sensed_sgd"}
"""Presets whose compressors may draw other random numbers on a GPU than on a CPU."""

TIMEOUT = timedelta(seconds=15)


def compare(rank: int) -> dict[str, list[float]]:
    """For each case, the largest difference to the CPU's run, of NCCL and of gloo."""
    join()
    worlds = {
        "CPU": ("cpu", Workers.from_world(TIMEOUT, "cpu", BOTH)),
        "NCCL": ("cuda", Workers.from_world(TIMEOUT, "cuda", BOTH)),
        "gloo": ("cuda", Workers.from_world(TIMEOUT, "cuda", "gloo")),
    }
    differences: dict[str, list[float]] = {}
    for name, (algorithm, placement) in CASES.items():
        results = []
        for device, workers in worlds.values():
            results.append(train(workers, algorithm, placement, device))
        cpu, *gpu = [torch.cat([tensor.flatten() for tensor in result]) for result in results]
        differences[name] = [float((other - cpu).abs().max()) for other in gpu]
    return differences


@pytest.mark.parametrize("size", [2, 3])
def test_every_preset_matches_its_result_on_a_cpu(size):
    for rank, differences in enumerate(run(size, compare)):
        assert set(differences) == set(CASES)
        exact = {name: both for name, both in differences.items() if name not in DRAWS}
        assert {name: both for name, both in exact.items() if max(both) > 1e-9} == {}, rank
        assert {name: both for name, both in differences.items() if not max(both) < 1} == {}, rank


def half_precision(rank: int) -> list[bool]:
    join()
    workers = Workers.from_world(TIMEOUT, "cuda", BOTH)
    cpu = Workers.from_world(TIMEOUT, "cpu", BOTH)
    near = []
    for dtype, unit in ((torch.float32, 1e-5), (torch.bfloat16, 2**-5), (torch.float16, 2**-8)):
        for algorithm in (LocalSGD(4), SlowMo(sync_every=4), SlowMo(sync_every=4, overlap=2)):
            one, other = (train(where, algorithm, {}, kind, dtype) for where, kind in ((workers, "cuda"), (cpu, "cpu")))
            pairs = zip(one, other, strict=True)
            near.append(all(torch.allclose(a.double(), b.double(), rtol=unit, atol=unit) for a, b in pairs))
    return near


def test_other_precisions_train_on_a_gpu():
    for near in run(2, half_precision):
        assert near == [True] * 9


def lose_a_worker(rank: int, in_the_sum: bool) -> tuple[str, float]:
    """What the survivors hear when worker 1 is killed, before a meeting or between its header and the sum."""
    join()
    workers = Workers.from_world(TIMEOUT, "cuda", BOTH)
    parameter = Parameter(torch.ones(1000, device="cuda"))
    optimizer = torch.optim.SGD([parameter], 0.1)
    engine = Engine(LocalSGD(1), [optimizer], workers)
    engine.after_step()
    if rank == 1:
        if in_the_sum:
            engine.runtimes[0].sync = lambda: os.kill(os.getpid(), signal.SIGKILL)
            engine.after_step()
        os.kill(os.getpid(), signal.SIGKILL)
    start = time.monotonic()
    try:
        engine.after_step()
    except SyncError as error:
        return str(error), time.monotonic() - start
    return "nothing", time.monotonic() - start


@pytest.mark.parametrize("in_the_sum", [False, True])
def test_a_killed_worker_is_named_in_time(in_the_sum):
    first, died, third = run(3, lose_a_worker, in_the_sum, limit=60, expect_failure=True)
    assert died == f"died with exit code {-signal.SIGKILL}"
    for text, seconds in (first, third):
        assert "rank 1" in text
        assert seconds < TIMEOUT.total_seconds() + 10
