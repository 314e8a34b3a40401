"""The lasting threads that run background transfers."""

import gc
import os
import threading
from weakref import ref

import pytest
import torch

from lightning_slowmo import Workers
from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.scheduling import LANES
from lightning_slowmo.communication.transfer import BackgroundThread
from tests.harness import run
from tests.on_workers import timeout


def threads_of(workers, transfers):
    threads = []
    for _ in range(transfers):
        wait_for(workers.run_in_background(lambda: threads.append(threading.current_thread())))
    return threads


def use_each_lane_twice(rank):
    workers = Workers.from_world(timeout())
    threads = threads_of(workers, 2 * LANES)
    assert len(set(threads)) == LANES
    assert threads[:LANES] == threads[LANES:]
    workers.close()
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.processes
def test_each_lane_keeps_its_thread_until_the_workers_are_closed():
    run(2, use_each_lane_twice)


def test_the_thread_of_workers_that_are_dropped_ends():
    (thread,) = threads_of(Workers(), 1)
    gc.collect()
    thread.join(timeout().total_seconds())
    assert not thread.is_alive()


def test_after_a_failed_job_a_lane_runs_no_other_and_repeats_the_error():
    lane, ran = BackgroundThread({}), []
    jobs = [lane.submit(function) for function in (lambda: 1 / 0, lambda: ran.append(1), lambda: ran.append(2))]
    lane.stop()
    lane.start()
    lane.join(timeout().total_seconds())
    assert not ran
    for job in jobs:
        with pytest.raises(ZeroDivisionError):
            job.wait()


def test_a_finished_transfer_keeps_no_tensor():
    workers, x = Workers(), torch.ones(1)
    wait, tensor = workers.run_in_background(x.zero_), ref(x)
    del x
    wait()
    assert tensor() is None


def test_each_transfer_has_the_inference_mode_in_which_it_was_launched():
    workers, modes = Workers(), []
    for mode in (True, False, True):
        with torch.inference_mode(mode):
            wait_for(workers.run_in_background(lambda: modes.append(torch.is_inference_mode_enabled())))
    assert modes == [True, False, True]


def scheduling_policies(rank):
    """Return the policies of the threads that gloo starts for the lanes, and then that of the training thread."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))  # as outside the tests
    workers = Workers.from_world()
    before = set(os.listdir("/proc/self/task"))
    workers._open_lanes()
    started = {os.sched_getscheduler(int(thread)) for thread in set(os.listdir("/proc/self/task")) - before}
    workers.gather_objects(None)
    return started, os.sched_getscheduler(0)


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_the_threads_of_the_lanes_do_not_preempt_the_training_thread():
    assert run(2, scheduling_policies) == [({os.SCHED_BATCH}, os.SCHED_OTHER)] * 2
