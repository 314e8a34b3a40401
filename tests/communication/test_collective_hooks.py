"""The hooks on torch's process groups never raise, never wait, and go when their clock closes."""

import cProfile
import gc
import pstats
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch._dynamo.types import ConvertFrameReturn
from torch.nn.parallel import DistributedDataParallel

import lightning_slowmo
from lightning_slowmo import register_quantized_hook
from lightning_slowmo.communication import collective_hooks
from lightning_slowmo.communication.collective_hooks import HookedClock, ignoring_collectives
from tests.on_workers import on_workers

pytestmark = pytest.mark.processes


@contextmanager
def running_clock():
    with closing(HookedClock(torch.device("cpu"), [0, 1])) as clock:
        clock.begin()
        clock.end_interval()
        yield clock


def all_reduce():
    dist.all_reduce(total := torch.ones(1))
    assert total == 2


def has_hooks():
    with cProfile.Profile() as profile:
        all_reduce()
    return any(file == collective_hooks.__file__ for file, *_ in pstats.Stats(profile).stats)


@on_workers(2)
def test_the_hooks_go_with_their_clock_but_not_while_they_run(workers):
    with running_clock() as clock:
        assert has_hooks()
        with patch.object(clock, "is_recording", clock.close):  # as the garbage collector may
            all_reduce()
        assert has_hooks()
    assert not has_hooks()


@on_workers(2)
def test_an_error_in_a_hook_fails_no_collective(workers):
    with running_clock() as clock:
        for name in "mark", "_time":
            with patch.object(clock, name, side_effect=MemoryError):
                all_reduce()
        assert clock.current.untimed == {"allreduce": 1}


@on_workers(2)
def test_a_launch_returns_before_the_other_rank_has_arrived(workers):
    with running_clock() as clock, patch.object(collective_hooks, "_broadcasts_buffers", lambda call: call.async_op):
        if workers.rank == 0:
            work = dist.broadcast(torch.ones(1), 1, async_op=True)
            assert clock.waits[0].end is None
        workers.gather_objects(None)
        work.wait() if workers.rank == 0 else dist.broadcast(torch.ones(1), 1)
        assert all(wait.end for wait in clock.waits)


@on_workers(2)
def test_the_hooks_keep_no_tensor_of_their_callers(workers):
    model = DistributedDataParallel(torch.nn.BatchNorm1d(3))

    def step(communicate):
        activation = torch.ones(1)
        communicate()
        return weakref.ref(activation)

    with running_clock(), ExitStack() as stack:
        stack.callback(gc.enable)
        gc.disable()
        assert step(all_reduce)() is None
        assert step(lambda: model(torch.randn(4, 3)))() is None


@on_workers(2)
def test_a_collective_that_may_outlive_the_interpreter_gets_no_callback(workers):
    with running_clock() as clock:
        dist.all_reduce(torch.ones(1), async_op=True).wait()
        dist.broadcast(torch.ones(1), 1, async_op=True).wait()
        assert (clock.waits, clock.current.untimed) == ([], {"allreduce": 1, "broadcast": 1})
        assert clock.current.buffers == 0


@on_workers(2)
def test_ddps_broadcast_of_buffers_is_timed_and_one_in_its_forward_pass_is_not(workers):
    model = DistributedDataParallel(torch.nn.BatchNorm1d(3))
    model.module.register_forward_hook(lambda *_: dist.broadcast(torch.ones(1), 1, async_op=True).wait() and None)
    with running_clock() as clock:
        model(torch.randn(4, 3))
        assert [wait.end is not None for wait in clock.waits] == [True, True]  # one for each dtype
        assert clock.current.buffers == sum(buffer.nbytes for buffer in model.buffers())
        assert clock.current.untimed == {"broadcast": 1}


@on_workers(2)
def test_only_the_collectives_of_the_training_steps_are_waits(workers):
    with running_clock() as clock, ThreadPoolExecutor(1) as thread:
        thread.submit(all_reduce).result()
        with ignoring_collectives():
            all_reduce()
        with patch.object(clock, "is_paused", True):
            all_reduce()
        assert not clock.waits
        with patch.object(collective_hooks, "MOST_WAITS", 1):
            all_reduce()
            all_reduce()
        assert (len(clock.waits), clock.current.untimed) == (1, {"allreduce": 1})


@on_workers(2)
def test_a_new_group_is_timed_from_the_next_step_if_it_has_all_workers(workers):
    with running_clock() as clock:
        groups = dist.new_group(), dist.new_subgroups(1)[0]
        clock.begin()
        for group in groups:
            dist.all_reduce(torch.ones(1), group=group)
        assert len(clock.waits) == 1


@on_workers(2)
def test_dynamo_traces_no_hook_in_a_compiled_step(workers):
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    hook, files = register_quantized_hook(model), set()

    def note_frame(frame, *_):
        files.add(frame.f_code.co_filename)
        return ConvertFrameReturn()

    def step():
        model(torch.ones(1, 64)).sum().backward()
        all_reduce()
        model.zero_grad()

    for _ in range(2):
        torch._dynamo.eval_frame._TorchDynamoContext(note_frame)(step)()
    hook._close()
    assert __file__ in files
    assert not [file for file in files if file.startswith(lightning_slowmo.__path__[0])]


@on_workers(2)
def test_a_clock_names_the_waits_that_another_models_clock_has_taken(workers):
    with running_clock() as first, running_clock() as second:
        all_reduce()
        first.begin()
        assert (len(first.waits), len(second.waits)) == (0, 1)
        assert first.current.untimed == {"another model's syncs": 1}
