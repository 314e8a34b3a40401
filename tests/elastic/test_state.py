"""A joining worker takes over optimizer state that is a tensor subclass. Workers are threads of this process."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import torch

from lightning_slowmo import Elastic, SlowMo, SyncError, local_steps
from tests.elastic.servers import rendezvous
from tests.harness import busy
from tests.runtime.low_bits import Wide, batches, described, has_packed_state, needs_torchao, uncompiled

pytestmark = needs_torchao


def train(address, name, has_trained, must_stop, steps):
    """Return the description of the worker when it has joined, and at its end."""
    model, joined = Wide(name), None
    optimizer, elastic = model.configure_optimizers(), Elastic("{}:{}".format(*address), grace=5 * busy())
    with local_steps(model, optimizer, SlowMo(sync_every=2, inner_buffers="average"), elastic) as loop:
        for step in range(steps):
            optimizer.zero_grad()
            model(batches(step, 1)[0]).backward()
            joined = joined or described(optimizer)
            optimizer.step()
            if step > 2:
                has_trained.set()
            time.sleep(0.01)
            if loop.engine.stop or must_stop.is_set():
                break
    return joined, described(optimizer)


def join_a_run(name):
    """Return the results of a worker that trains until another has left, and of that other."""
    has_trained, must_stop = Event(), Event()
    with uncompiled(), rendezvous(settled=True) as address, ThreadPoolExecutor() as pool:
        first = pool.submit(train, address, name, has_trained, must_stop, 10**4)
        first.add_done_callback(lambda _: has_trained.set())
        try:
            assert has_trained.wait(60 * busy())
            assert not first.done(), first.result()
            late = train(address, name, has_trained, must_stop, 4)
            return first.result(60 * busy()), late
        finally:
            must_stop.set()


@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "Anchored8bit"])
def test_a_joining_worker_receives_packed_state_and_ends_with_the_same_weights(name):
    (_, end), (joined, end_of_late) = join_a_run(name)
    assert has_packed_state(joined)
    assert all(torch.tensor(values).any() for _, values in joined)
    assert end[:2] == end_of_late[:2]


@pytest.fixture
def forbidden():
    """Take the class of torchao's 8-bit state off the list of those that torch may unpickle, and return it."""
    from torchao.optim.subclass_8bit import OptimState8bit

    allowed = torch.serialization.get_safe_globals()
    torch.serialization.clear_safe_globals()
    torch.serialization.add_safe_globals([each for each in allowed if each is not OptimState8bit])
    yield OptimState8bit
    torch.serialization.add_safe_globals([OptimState8bit])


def test_state_of_a_class_that_torch_may_not_load_arrives_as_plain_values(forbidden):
    (_, end), (joined, end_of_late) = join_a_run("AdamW8bit")
    assert not has_packed_state(joined)
    assert all(torch.tensor(values).any() for _, values in joined)
    assert end[:2] == end_of_late[:2]


def test_a_class_that_only_the_peer_allows_is_named_before_the_joining_worker_trains(forbidden, monkeypatch):
    monkeypatch.setattr("lightning_slowmo.elastic.state.get_safe_globals", lambda: [forbidden])
    with pytest.raises(SyncError, match=r"contains torchao\S*OptimState8bit\. .*add_safe_globals"):
        join_a_run("AdamW8bit")
