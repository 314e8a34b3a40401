"""The harness itself: results come back, failures are told, and nothing outlives its limit."""

import os
import subprocess
import sys
import threading
import time

import pytest
import torch
import torch.distributed as dist

from benchmarks.hosts.processes import Patience
from tests.harness import WorkerFailed, run, run_trainers


def total(rank: int, offset: float) -> float:
    value = torch.tensor([rank + offset])
    dist.all_reduce(value)
    return value.item()


def fail_on_one(rank: int) -> str:
    dist.barrier()  # so that the others have found their connections before this one closes them
    if rank == 1:
        raise ValueError("on purpose")
    return "fine"


def seed_variable(rank: int) -> str | None:
    return os.environ.get("PL_GLOBAL_SEED")


def hang_on_one(rank: int) -> None:
    if rank == 1:
        time.sleep(600)


@pytest.mark.parametrize("size", [1, 3])
def test_results_are_returned_by_rank(size: int) -> None:
    assert run(size, total, 0.5) == [sum(range(size)) + size * 0.5] * size


def test_workers_have_the_callers_environment_and_not_the_fork_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in ("1", "2"):
        monkeypatch.setenv("PL_GLOBAL_SEED", seed)
        assert run(1, seed_variable) == [seed]
    monkeypatch.delenv("PL_GLOBAL_SEED")
    assert run(1, seed_variable) == [None]


def test_a_failure_is_reported_with_its_rank() -> None:
    with pytest.raises(WorkerFailed, match=r"rank 1\nValueError: on purpose"):
        run(2, fail_on_one)


def abort_on_one(rank: int) -> None:
    dist.barrier()
    if rank == 1:
        os.abort()
    dist.barrier()


def test_a_crash_is_named_before_any_traceback_and_reported_with_its_stack() -> None:
    with pytest.raises(WorkerFailed) as failure:
        run(2, abort_on_one)
    summary, _, of_rank_1 = str(failure.value).split("--- rank")
    assert "rank 1: died with exit code -6" in summary
    assert "abort_on_one" in of_rank_1


def test_a_process_that_does_not_end_fails_the_test_with_its_stack() -> None:
    with pytest.raises(WorkerFailed, match=r"Still alive after 2 s(.|\n)*hang_on_one"):
        run(2, hang_on_one, limit=2)


def test_an_interrupt_ends_the_workers() -> None:
    workers = []

    def interrupt(processes: list) -> None:
        workers.extend(processes)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_trainers(2, hang_on_one, meanwhile=interrupt)
    assert [worker.is_alive() for worker in workers] == [False, False]


def test_a_process_that_ends_while_its_time_is_counted_is_no_failure() -> None:
    for _ in range(1000):
        process = subprocess.Popen(["true"])
        patience = Patience(60, [process.pid])
        reaper = threading.Thread(target=process.wait)
        reaper.start()
        while reaper.is_alive():
            assert patience.left() > 0


def folder_and_preloaded(rank: int) -> tuple[str, bool]:
    return os.getcwd(), "tests.preload" in sys.modules


def test_workers_start_preloaded_in_the_callers_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(1, folder_and_preloaded) == [(os.getcwd(), True)]


@pytest.mark.slow
def test_the_first_test_of_a_run_may_change_the_folder_before_it_starts_workers(request) -> None:
    test = f"{__file__}::{test_workers_start_preloaded_in_the_callers_folder.__name__}"
    command = [sys.executable, "-m", "pytest", "-q", test]
    done = subprocess.run(command, cwd=request.config.rootpath, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout
