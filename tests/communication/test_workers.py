"""What workers do when one is lost for whom NCCL lets them wait: without a GPU, by operations that never end."""

import os
import signal
import time
from datetime import timedelta
from threading import Event, Thread
from unittest.mock import Mock

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.environments import LightningEnvironment

from lightning_slowmo import Engine, Lean, SlowMoStrategy, SyncError, Workers
from lightning_slowmo.communication.simulated import take_turns
from lightning_slowmo.communication.watchdog import abort_groups
from tests.harness import run
from tests.on_workers import timeout as limit


def over_nccl(workers, timeout):
    """Let what these workers exchange, but for meetings, wait for ever, as NCCL does for a lost worker."""
    dist.all_reduce = Mock(return_value=Mock(is_completed=lambda: False))
    workers.over_nccl, workers.timeout = True, timeout
    return workers


@pytest.fixture(autouse=True)
def usual(monkeypatch):
    monkeypatch.setattr(dist, "all_reduce", dist.all_reduce)


def test_a_timeout_aborts_the_nccl_groups():
    workers = over_nccl(Workers(), timedelta(seconds=0.05))
    workers.group, workers.node, workers.size = Mock(), Mock(), 2
    mean = workers.mean(torch.ones(1))
    assert not workers.group.abort.called
    with pytest.raises(SyncError, match="no answer within"):
        mean()
    assert workers.group.abort.called
    assert workers.node.abort.called


def test_a_group_is_aborted_once_and_a_second_caller_waits_for_that_abort():
    started, may_end, ended = Event(), Event(), Event()

    def abort():
        started.set()
        may_end.wait(limit().total_seconds())
        ended.set()

    group, other = Mock(abort=Mock(side_effect=abort)), Mock(abort=may_end.set)
    watchdog = Thread(target=abort_groups, args=[[group]])
    watchdog.start()
    assert started.wait(limit().total_seconds())
    abort_groups([group, other])
    assert ended.is_set()
    watchdog.join()
    abort_groups([group])
    assert group.abort.call_count == 1


def wait_for_the_dead(rank):
    workers = over_nccl(Workers.from_world(timedelta(seconds=60)), timedelta(minutes=30))
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    start = time.monotonic()
    workers.gather_numbers(torch.zeros(1))  # nobody reads it before the next step
    try:
        workers.mean(torch.ones(1))()
    except SyncError as error:
        return str(error), time.monotonic() - start
    return "nothing", 0.0


@pytest.mark.processes
def test_a_failed_control_all_gather_ends_the_wait_for_nccl():
    first, died, third = run(3, wait_for_the_dead, expect_failure=True)
    assert died == f"died with exit code {-signal.SIGKILL}"
    for text, seconds in (first, third):
        assert "lost the connection" in text
        assert "no answer within" not in text
        assert seconds < 50


def close_during_lean(rank, steps):
    """Rank 1 closes its workers and stays alive, with control messages and transfers that it has not read."""
    workers = Workers.from_world(limit())
    optimizer = torch.optim.SGD([p := torch.nn.Parameter(torch.zeros(8, 8))], lr=0.1)
    engine, p.grad, error = Engine(Lean(), [optimizer], workers), torch.ones(8, 8) * rank, ""
    try:
        for _ in range(steps if rank else 30):
            engine.after_backward()
            optimizer.step()
            engine.after_step()
    except SyncError as lost:
        error = str(lost)
    workers.close()
    dist.barrier()
    return error


@pytest.mark.processes
@pytest.mark.parametrize("steps", [10, 13])
def test_closing_wakes_the_other_workers_although_messages_are_in_flight(steps):
    error, _ = run(2, close_during_lean, steps)
    assert "lost the connection" in error
    assert "timed out" not in error.lower()


@pytest.mark.parametrize("own", [None, "1"])
def test_nccl_timeout_dumps_are_off_when_a_trainer_creates_its_first_group(monkeypatch, own):
    name, seen = "TORCH_NCCL_DUMP_ON_TIMEOUT", []
    monkeypatch.setattr(
        L.pytorch.strategies.DDPStrategy, "setup_environment", lambda self: seen.append(os.environ.get(name))
    )
    monkeypatch.delenv(name, raising=False)
    if own:
        monkeypatch.setenv(name, own)
    SlowMoStrategy(
        cluster_environment=LightningEnvironment(), parallel_devices=[torch.device("cpu")]
    ).setup_environment()
    assert seen == [own or "0"]
    assert os.environ.get(name) == own


def test_simulated_workers_average_a_parameter_whose_storage_is_swapped_in_one_module():
    shared = torch.nn.Parameter(torch.zeros(2))

    class Own:
        def __init__(self, value: float) -> None:
            self.values = torch.full((2,), value)

        def __enter__(self) -> None:
            shared.data, self.values = self.values, shared.data

        def __exit__(self, *_: object) -> None:
            self.__enter__()

    def average(each: Workers) -> list[float]:
        with torch.no_grad():
            return each.mean(shared)().tolist()

    workers = Workers.simulated(3)
    found = take_turns([lambda each=each: average(each) for each in workers], [Own(1.0), Own(2.0), Own(6.0)])
    assert found == [[3.0, 3.0]] * 3
