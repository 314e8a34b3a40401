"""The comparisons of ``slowmo-check`` for every preset: a GPU against the CPU, and NCCL against a simulation."""

import os
import signal
from datetime import timedelta
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch.nn import Parameter

from lightning_slowmo import Engine, LocalSGD, SyncError, Workers
from lightning_slowmo.commands.check.comparisons import (
    EXACT,
    NOISY,
    ROUNDED,
    device_against_cpu,
    limit_against_cpu,
    processes_against_simulation,
)
from tests.gpu.cases import BROAD, CASES, noise_of_the_cpu
from tests.gpu.on_one_card import GPU, on_both_gpus
from tests.harness import busy
from tests.pairwise import each_value

DRAWS = [name for name, (algorithm, _) in CASES.items() if limit_against_cpu(algorithm, torch.float64) == NOISY]
"""The presets whose compressor draws other random numbers on a GPU than on a CPU."""

QUICK = "lean", "slowmo_osgp", "qprsgd"
REPEATABLE = tuple(name for name in CASES if name != "lean_auto")  # its periods follow the clock


def connect(gpu: GPU, backend: str = "nccl") -> Workers:
    dist.init_process_group(backend)
    return Workers.from_world(timedelta(seconds=15 * busy()), gpu.device)


@on_both_gpus
@pytest.mark.parametrize("name", CASES)
def test_every_preset_matches_its_result_on_a_cpu(gpu, name):
    if limit_against_cpu(CASES[name][0], torch.float64) is None and not gpu.emulated:
        pytest.skip("the GPU breaks ties differently")
    torch.use_deterministic_algorithms(gpu.emulated)  # cuBLAS would need a variable from before its first use
    try:
        with gpu.present(), noise_of_the_cpu():
            assert device_against_cpu(*CASES[name], gpu.device, steps=10, size=2) <= EXACT
    finally:
        torch.use_deterministic_algorithms(False)


@on_both_gpus
@pytest.mark.parametrize("name", DRAWS)
def test_a_preset_that_rounds_with_the_noise_of_the_gpu_ends_near_its_result_on_a_cpu(gpu, name):
    shorter = {"steps": 10, "size": 2} if gpu.emulated else {}
    with gpu.present():
        assert EXACT < device_against_cpu(*CASES[name], gpu.device, **shorter) <= NOISY


def against_a_simulation(rank: int, gpu: GPU, backend: str, names: tuple[str, ...]) -> list[float]:
    workers = connect(gpu, backend)
    return [processes_against_simulation(workers, *CASES[name], gpu.device, steps=10) for name in names]


@on_both_gpus
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["nccl", "gloo"])
@pytest.mark.parametrize(
    ("size", "names"),
    [pytest.param(2, QUICK, id="some"), pytest.param(3, REPEATABLE, id="all", marks=pytest.mark.slow)],
)
def test_processes_match_simulated_workers_on_the_same_gpu(gpu, backend, size, names):
    if gpu.emulated:
        names = tuple(name for name in names if name in BROAD)
    for distances in gpu.run(size, against_a_simulation, backend, names, limit=900):
        assert {name: each for name, each in zip(names, distances, strict=True) if each > EXACT} == {}


def in_other_precisions(rank: int, gpu: GPU) -> list[tuple[torch.dtype, float]]:
    workers, combine = connect(gpu), each_value if gpu.emulated else product
    return [
        (dtype, processes_against_simulation(workers, *CASES[name], gpu.device, dtype, steps=10))
        for dtype, name in combine((torch.float32, torch.bfloat16, torch.float16), ("slowmo", "overlap"))
    ]


@on_both_gpus
@pytest.mark.processes
def test_processes_match_simulated_workers_in_other_precisions(gpu):
    for distances in gpu.run(2, in_other_precisions):
        for dtype, distance in distances:
            assert distance < (1e-5 if dtype == torch.float32 else ROUNDED), dtype


def lose_a_worker(rank: int, gpu: GPU, in_the_all_reduce: bool) -> str:
    """Return a survivor's error when worker 1 is killed, before a sync or after its control message."""
    workers = connect(gpu)
    parameter = Parameter(torch.ones(1000, device=gpu.device))
    engine = Engine(LocalSGD(1), [torch.optim.SGD([parameter], 0.1)], workers)
    engine.after_step()
    if rank == 1:
        if in_the_all_reduce:
            engine.runtimes[0].sync = lambda: os.kill(os.getpid(), signal.SIGKILL)
            engine.after_step()
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(SyncError) as raised:
        engine.after_step()
    return str(raised.value)


@on_both_gpus
@pytest.mark.processes
@pytest.mark.parametrize("in_the_all_reduce", [False, True])
def test_a_killed_worker_is_an_error_on_the_others(gpu, in_the_all_reduce):
    first, died, third = gpu.run(3, lose_a_worker, in_the_all_reduce, limit=60, expect_failure=True)
    assert died == f"died with exit code {-signal.SIGKILL}"
    assert first.startswith("Worker 0 lost the connection")
    assert third.startswith("Worker 2 lost the connection")
