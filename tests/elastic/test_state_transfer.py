"""What elastic workers take over from one another. They are threads of this process, with a rendezvous in another."""

import io
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from enum import Enum
from threading import Event
from typing import Any

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import ChainedScheduler, ExponentialLR, LambdaLR, OneCycleLR, StepLR

from benchmarks.hosts.processes import busy
from lightning_slowmo import PRESETS, Elastic, LocalSGD, SlowMo, Stages, SyncError, local_steps
from lightning_slowmo.elastic.client import WrongSecret, authenticate
from lightning_slowmo.elastic.state_transfer import State, StateServer, load, receive, send_json
from tests.elastic.servers import rendezvous
from tests.loops.schedulers import Decay

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


class Net(torch.nn.Sequential):
    """A head that is trained, and a body that may be."""

    def __init__(self, value: float = 0.5) -> None:
        super().__init__(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
        for p in self.parameters():
            torch.nn.init.constant_(p, value)

    @property
    def sums(self) -> list[float]:
        return [float(p.detach().double().sum()) for p in self.parameters()]


def train(
    address: tuple[str, int],
    before_step: Callable[[Any, int], None] = lambda *_: None,
    *,
    net: Net | None = None,
    optimizer: Any = None,
    count: int = 60,
    algorithm: Any = None,
    pause: float = 0.001,
    **options: Any,
) -> Net:
    """Train as one worker does."""
    net = net or Net()
    optimizer = optimizer or torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.5)
    elastic = Elastic("{}:{}".format(*address), grace=5 * busy(), **options)
    with local_steps(net, optimizer, algorithm or SlowMo(sync_every=5), elastic) as loop:
        for index in range(count):
            before_step(loop.engine, index)
            (net(INPUTS) - INPUTS.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            for schedule in options.get("state", ()):
                schedule.step()
            time.sleep(pause)
            if loop.engine.stop:
                break
    return net


@pytest.fixture
def pool() -> Any:
    with ThreadPoolExecutor() as threads:
        yield threads


def await_steps(count: int, linger: Event | None = None) -> tuple[Callable[[Any, int], None], Callable[[], None]]:
    """Return what counts the steps of a worker, and what waits for some of them.

    After these, the worker slows down until ``linger`` is set, so that it does not finish before another has connected.
    """
    done: list[int] = []

    def note(_: Any, index: int) -> None:
        done.append(index)
        if linger and len(done) > count:
            linger.wait(0.1 * busy())

    def wait() -> None:
        limit = time.monotonic() + 60 * busy()
        while len(done) < count:
            assert time.monotonic() < limit
            time.sleep(0.01)

    return note, wait


@pytest.mark.parametrize("in_optimizer", [True, False])
def test_workers_may_unfreeze_layers_at_any_time(pool, in_optimizer):
    """One alone, one after the other has come, and one that comes when the others have done it."""

    def worker(at: int, length: int, started: Callable[[Any, int], None] = lambda *_: None) -> Net:
        net = Net()
        net[0].requires_grad_(False)
        optimizer = torch.optim.Adam(net.parameters() if in_optimizer else net[2].parameters(), lr=0.01)

        def unfreeze(engine: Any, index: int) -> None:
            started(engine, index)
            if index == at:
                net[0].requires_grad_(True)
                if not in_optimizer:
                    optimizer.add_param_group({"params": net[0].parameters(), "lr": 0.02})

        return train(address, unfreeze, net=net, optimizer=optimizer, count=length, pause=0.004)

    with rendezvous(settled=True) as address:
        note, wait = await_steps(40)
        ends = [pool.submit(worker, 23, 10**5, note)]  # until another one ends
        wait()
        note, wait = await_steps(2)
        ends.append(pool.submit(worker, 10**5, 10**5, note))
        wait()  # or else the run could end before this one has joined
        ends.append(pool.submit(worker, 31, 150))
        nets = [end.result(100) for end in ends]
    assert nets[0].sums == nets[1].sums == nets[2].sums
    assert abs(nets[0].sums[0] - Net().sums[0]) > 0.1


@pytest.mark.parametrize(("restored", "fresh"), [({}, {}), ({"steps": 100}, {"steps": 10})])
def test_a_worker_that_has_trained_provides_the_weights_for_new_ones(pool, restored, fresh):
    """The first that comes, or else who says that it has more steps behind it."""
    begun: list[float] = []

    come, wait = await_steps(1)

    def note(engine: Any, index: int) -> None:
        if index == 0:
            come(engine, index)
            engine.before_batch()
            begun.append(engine.module.sums[0])

    workers = [restored | {"net": Net(7)}, fresh | {"net": Net(0)}]
    with rendezvous(settled=True) as address:
        ends = []
        for options in workers if not restored else reversed(workers):
            ends.append(pool.submit(train, address, note, count=30, min_workers=2, **options))
            wait()  # until the first one is there
            if len(ends) == 1:
                time.sleep(busy())  # the server knows a worker's start only to within the time of its handshake
        for end in ends:
            end.result(60)
    assert begun == [7 * 16] * 2


def test_schedules_follow_the_steps_of_the_fastest(pool):
    def worker(pause: float, make: Callable[[Any], Any]) -> Any:
        net = Net()
        optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
        schedule = make(optimizer)
        train(address, net=net, optimizer=optimizer, count=100, pause=pause, state=[schedule], min_workers=2)
        return schedule

    for make in (lambda o: LambdaLR(o, lambda step: 1 / (1 + step)), lambda o: OneCycleLR(o, 0.01, total_steps=100)):
        with rendezvous(settled=True) as address:
            fast, slow = [pool.submit(worker, pause, make) for pause in (0.003, 0.012)]
            assert all(95 <= end.result(60).last_epoch <= 105 for end in (fast, slow))


def test_a_worker_stops_rather_than_give_up_its_progress_for_a_shorter_run(pool):
    restored = Net(50)
    with rendezvous(settled=True) as address:
        note, wait = await_steps(120)
        running = pool.submit(train, address, note, count=10**5)  # until another worker finishes
        wait()
        with pytest.raises(SyncError, match="brings a state of 1000000 steps, and would lose it"):
            train(address, net=restored, steps=10**6, count=10)
        behind = train(address, net=Net(50), steps=60, count=10)
        assert running.result(60).sums == behind.sums
    assert restored.sums == Net(50).sums


def test_chained_schedulers_follow_the_steps_of_the_fastest(pool):
    def worker(pause: float) -> float:
        net = Net()
        optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
        chained = ChainedScheduler([StepLR(optimizer, 60, 0.5), ExponentialLR(optimizer, 0.99)])
        train(address, net=net, optimizer=optimizer, count=100, pause=pause, state=[chained], min_workers=2)
        return optimizer.param_groups[0]["lr"]

    with rendezvous(settled=True) as address:
        rates = [end.result(60) for end in [pool.submit(worker, pause) for pause in (0.003, 0.012)]]
    assert rates == pytest.approx([0.01 * 0.5 * 0.99**100] * 2, rel=0.06)


def test_schedules_that_move_with_epochs_stay_as_they_are(pool):
    def worker(pause: float) -> int:
        net = Net()
        optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
        schedule = StepLR(optimizer, 1)
        elastic = Elastic("{}:{}".format(*address), grace=5 * busy(), min_workers=2, state=[schedule])
        with local_steps(net, optimizer, LocalSGD(5), elastic) as loop:
            for index in range(100):
                net(INPUTS).square().mean().backward()
                optimizer.step()
                time.sleep(pause)
                if index % 30 == 29:
                    schedule.step()
                if loop.engine.stop:
                    break
        return schedule.last_epoch - (index + 1) // 30

    with rendezvous(settled=True) as address:
        assert [end.result(60) for end in [pool.submit(worker, pause) for pause in (0.002, 0.004)]] == [0, 0]


class Table:
    """State as people have it who compute with numpy."""

    def __init__(self, rate: float) -> None:
        self.state = {"rate": np.float64(rate), "table": np.arange(3.0), "count": np.int64(3)}

    def step(self) -> None:
        pass

    def state_dict(self) -> dict[str, Any]:
        return self.state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state


def test_transferred_state_may_contain_numpy_scalars(pool):
    with rendezvous(settled=True) as address:
        note, wait = await_steps(10)
        first = pool.submit(train, address, note, state=[Table(0.5)], count=10**5)  # until the other one ends
        wait()
        late = Table(0.1)
        train(address, state=[late], count=20)
        first.result(60)
    assert late.state["rate"] == 0.5
    assert late.state["table"].tolist() == [0, 1, 2]


def test_lean_survives_workers_that_join_and_leave(pool):
    """They end with the same model, as good as that of fixed workers, and have sent few bits."""
    lean = replace(PRESETS["lean"], sync_every=Stages({0: 5, 60: 10}))
    reports: list[Any] = []

    def note(engine: Any, index: int) -> None:
        if index == 0:
            reports.append(engine)

    with rendezvous(settled=True) as address:
        come, wait = await_steps(30)
        ends = [pool.submit(train, address, come, algorithm=lean, count=10**5, pause=0.003)]
        wait()
        come, wait = await_steps(2)
        ends.append(pool.submit(train, address, come, algorithm=lean, count=10**5, pause=0.003))
        wait()  # the last to join ends the run: a worker that came after that would start a new one
        ends += [pool.submit(train, address, note, algorithm=lean, count=80, pause=0.003)]
        nets = [end.result(100) for end in ends]
    assert nets[0].sums == nets[1].sums == nets[2].sums
    assert 0 < reports[0].total.bytes_sent / reports[0].total.count < 10_000  # each sync is counted once


class Phase(Enum):
    WARM_UP = 1


def test_state_that_cannot_be_sent_is_named(pool):
    def worker(note: Any, count: int) -> None:
        own = Table(0.5)
        own.state["phase"] = Phase.WARM_UP
        train(address, note, state=[own], count=count)

    with rendezvous(settled=True) as address:
        come, wait = await_steps(20, refused := Event())
        first = pool.submit(worker, come, 150)
        wait()
        with pytest.raises(SyncError, match="cannot load the state of Table"):
            worker(lambda *_: None, 20)
        refused.set()
        first.result(60)


def test_a_second_run_at_one_rendezvous_needs_its_own_name(pool):
    def worker(run: str | None, rate: float, note: Any = lambda *_: None, count: int = 150) -> list[float]:
        net = Net()
        return train(
            address, note, net=net, optimizer=torch.optim.SGD(net.parameters(), rate), count=count, run=run
        ).sums

    with rendezvous(settled=True) as address:
        alone = worker("alone", 0.01)
        come, wait = await_steps(10, refused := Event())
        first = pool.submit(worker, None, 0.01, come)
        wait()
        with pytest.raises(SyncError, match=r"optimizer of this worker .* lr=0.02 here, lr=0.01 there.* run="):
            worker(None, 0.02)
        refused.set()
        other = pool.submit(worker, "other", 0.02, count=50)
        assert first.result(60) == alone != other.result(60)


def test_a_worker_with_another_secret_does_not_train():
    with rendezvous("ours") as address, pytest.raises(SyncError, match="another secret than this worker"):
        train(address, secret="theirs")


def test_a_worker_serves_its_state_only_to_peers_that_have_its_secret():
    seconds, reply = 20 * busy(), b""
    with closing(StateServer("127.0.0.1", "ours", seconds)) as server:
        server.offer("sync", State(b"message", [INPUTS]))
        peer = server.address, server.port
        with socket.create_connection(peer, seconds) as connection, connection.makefile("rb") as lines:
            with pytest.raises(WrongSecret):
                authenticate(connection, lines, "theirs", "guest")
            with suppress(ConnectionError):  # the server may have closed the connection already
                send_json(connection, {"load": "sync"})
                reply = lines.readline()
        state, _ = load(peer, "ours", seconds, "sync", own=[])
    assert reply == b""
    assert torch.equal(*state.tensors, INPUTS)


def test_a_worker_does_not_serve_the_state_of_another_sync():
    with closing(StateServer("127.0.0.1", "", timeout=0.2 * busy())) as server:
        server.offer("later", State(b"message", [INPUTS]))
        with pytest.raises(ConnectionError, match="no longer has the state of this sync"):
            load((server.address, server.port), "", 20 * busy(), "earlier", own=[])


def test_a_state_that_ends_early_is_an_error():
    with pytest.raises(ConnectionError, match="the peer closed the connection"):
        receive(io.BytesIO(b"12345"), [memoryview(bytearray(4)), memoryview(bytearray(4))], total=8)


@pytest.mark.parametrize("address", ["host", "host:", "29400", "a host:29400", "host:99999", "[::1]", "host:29400/x"])
def test_an_address_that_nobody_can_reach_is_refused_at_once(address):
    with pytest.raises(ValueError, match="The address of the rendezvous must be HOST:PORT"):
        Elastic(address)


@pytest.mark.parametrize("address", ["[::1]:29400", "tcp://[::1]:29400", " [::1]:29400\n"])
def test_addresses_may_be_written_as_torchrun_takes_them(address):
    assert Elastic(address).host_and_port == ("::1", 29400)


@pytest.mark.parametrize("total_steps", [None, 0])
def test_a_scheduler_without_a_number_of_total_steps_does_not_end_the_run(total_steps):
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    schedule = Decay(optimizer, total_steps)
    with rendezvous(settled=True) as address:
        train(address, net=net, optimizer=optimizer, count=12, state=[schedule])
    assert schedule.last_epoch == 12
