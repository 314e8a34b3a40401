"""Which state survives restarts, partitions and joins: the real coordinator, driven by workers without a model."""

import asyncio
import json
import random
from collections import Counter, deque
from itertools import count
from math import inf
from typing import Any

import pytest

from lightning_slowmo.elastic.coordinator import STARTUP_STEPS, RunCoordinator
from tests.elastic.servers import STATUS

PERIOD = 2


class Connection:
    """Takes the place of a worker's socket."""

    def __init__(self) -> None:
        self.inbox: deque[Any] = deque()

    def write(self, line: bytes) -> None:
        self.inbox.append(json.loads(line))


class Worker:
    """Follows the protocol. Its state is its ``history``: the worker it started from, then the syncs it contains."""

    def __init__(self, name: str, arrived: float, steps: int) -> None:
        self.name, self.arrived, self.history = name, arrived, (name,)
        self.run_id, self.sync_id, self.steps, self.steps_at_sync, self.syncs = "", name, steps, steps, steps // PERIOD
        self.connection: Any = None
        self.blocked = False  # waiting for a reply
        self.request: dict[str, Any] = {}  # the sync or load in progress

    def status(self) -> dict[str, Any]:
        own = {key: getattr(self, key) for key in ("name", "run_id", "sync_id", "steps", "steps_at_sync", "syncs")}
        return STATUS | own | {"min_workers": 1, "grace": 600}


class Cluster:
    """Workers and a coordinator. Messages are delivered one at a time in a drawn order, between other events."""

    def __init__(self, seed: int = 0) -> None:
        self.draw, self.numbers = random.Random(seed), count()
        self.workers: list[Worker] = []
        self.committed: dict[str, tuple[Any, ...]] = {}
        self.task: Any = None
        self.restart()

    def restart(self) -> None:
        """Replace the coordinator; every worker has to reconnect."""
        if self.task:
            self.task.cancel()
        self.coordinator = RunCoordinator(-inf)
        self.task = asyncio.create_task(self.coordinator.run())
        for worker in self.workers:
            worker.connection, worker.blocked = None, False

    def join(self, steps: int = 0) -> Worker:
        number = next(self.numbers)
        self.workers.append(Worker(f"worker {number}", number, steps))
        return self.connect(self.workers[-1])

    def connect(self, worker: Worker) -> Worker:
        if worker.connection is None:
            worker.connection = Connection()
            if worker.run_id:
                self.coordinator.expected.add(worker.connection)
        return worker

    def cut(self, worker: Worker) -> None:
        if worker.connection is not None:
            self.coordinator.leave(worker.connection)
        worker.connection, worker.blocked = None, False

    def send(self, worker: Worker, message: dict[str, Any]) -> None:
        worker.blocked = True
        self.coordinator.handle(worker.connection, message, worker.arrived)

    def receive(self, worker: Worker) -> None:
        reply = worker.connection.inbox.popleft()
        if not isinstance(reply, dict):  # an announcement or an abort notice
            if not worker.blocked:
                self.send(worker, worker.status())
            return
        assert "refused" not in reply
        if "sync" in reply:
            worker.request = reply
            steps = max(member["steps"] for member in reply["members"])
            self.committed[reply["sync"]] = (*worker.history, reply["sync"]), steps, worker.syncs + 1
            self.send(worker, {"sync": reply["sync"], "ok": True, "unreached": []})
        elif "load" in reply:
            worker.request = reply
            self.send(worker, {"loaded": reply["load"], "unreached": [], "seconds": 0, "bytes": 0})
        elif reply["ok"]:
            worker.sync_id = worker.request.get("sync") or worker.request["load"]
            worker.history, worker.steps, worker.syncs = self.committed[worker.sync_id]
            worker.steps_at_sync, worker.run_id, worker.blocked = worker.steps, worker.request["run_id"], False
        else:
            self.send(worker, worker.status())

    async def train(self, steps: int = PERIOD, deliveries: float = inf) -> None:
        """Let every worker that can train do so, then sync. Stop after some deliveries, in the middle of the sync."""
        for worker in self.draw.sample(self.workers, len(self.workers)):
            if not worker.blocked:
                worker.steps += steps if worker.run_id else 0
                if worker.connection:
                    self.send(worker, worker.status())
        while deliveries > 0:
            for _ in range(12):  # passes of the event loop, in which the coordinator reacts
                await asyncio.sleep(0)
            assert not self.task.done(), self.task.exception()
            ready = [worker for worker in self.workers if worker.connection and worker.connection.inbox]
            if not ready:
                return
            self.receive(self.draw.choice(ready))
            deliveries -= 1

    async def converge(self) -> tuple[str, ...]:
        """Reconnect all workers and train until they hold one state; return its history."""
        for worker in self.workers:
            self.connect(worker)
        for _ in range(4):
            await self.train()
        (history,) = {worker.history for worker in self.workers}
        return history


async def play(seed: int) -> Counter[str]:
    """Disturb a long run with drawn events, and check after each that its longest history is still held."""
    cluster, events = Cluster(seed), Counter[str]()
    draw, origin = cluster.draw, cluster.join().name
    cluster.join(), cluster.join()
    await cluster.converge()
    await cluster.train(1000)

    def longest(workers: list[Worker]) -> int:
        return max((len(worker.history) for worker in workers if worker.history[0] == origin), default=0)

    for _ in range(12):
        event = draw.choice(["restart", "partition", "reconnect", "reconnect", "join", "old checkpoint", "kill"])
        events[event] += 1
        worker, before = draw.choice(cluster.workers), longest(cluster.workers)
        if event == "restart":
            cluster.restart()
        elif event == "partition":
            cluster.cut(worker)
        elif event == "reconnect":
            cluster.connect(worker)
        elif event != "kill":
            cluster.join(0 if event == "join" else draw.choice([10, 900, 1100, 50_000]))
        elif longest([other for other in cluster.workers if other is not worker]) == before:  # not the last copy
            cluster.cut(worker)
            cluster.workers.remove(worker)
        for _ in range(draw.randrange(4)):
            await cluster.train(deliveries=draw.choice([inf, inf, 1, 2, 4]))
            assert longest(cluster.workers) >= before, f"seed {seed}"
            before = longest(cluster.workers)
    history = await cluster.converge()
    assert history[0] == origin, f"seed {seed}"
    assert len(history) >= before, f"seed {seed}"
    return events


@pytest.mark.parametrize("orders", [30, pytest.param(300, marks=pytest.mark.slow)])
def test_the_longest_run_keeps_its_commits(orders):
    events = sum((asyncio.run(play(seed)) for seed in range(orders)), Counter[str]())
    assert len(events) == 6


@pytest.mark.parametrize(
    ("start", "trained", "checkpoint", "checkpoint_wins"),
    [
        (0, STARTUP_STEPS - 10, 5000, True),
        (0, STARTUP_STEPS, 5000, False),
        (4000, STARTUP_STEPS - 10, 5000, True),
        (4000, STARTUP_STEPS, 5000, False),
        (4000, 20, 4010, False),
    ],
)
@pytest.mark.parametrize("restart", [False, True])
def test_a_longer_checkpoint_replaces_only_a_run_that_is_starting(start, trained, checkpoint, checkpoint_wins, restart):
    async def scenario() -> None:
        cluster = Cluster()
        running = cluster.join(start)
        await cluster.train()
        await cluster.train(trained)
        if restart:
            cluster.restart()
        restored = cluster.join(checkpoint)
        assert (await cluster.converge())[0] == (restored if checkpoint_wins else running).name

    asyncio.run(scenario())


@pytest.mark.parametrize(("steps", "first_wins"), [(500, True), (2000, False)])
def test_the_longer_of_two_established_runs_survives(steps, first_wins):
    async def scenario() -> None:
        cluster = Cluster()
        first = cluster.join()
        await cluster.train()
        await cluster.train(1000)
        cluster.cut(first)
        second = cluster.join()
        await cluster.train()
        await cluster.train(steps)
        assert (await cluster.converge())[0] == (first if first_wins else second).name

    asyncio.run(scenario())


def test_within_a_run_more_commits_beat_more_steps():
    """A worker that was cut off has taken its steps alone, and the others' syncs contain the steps of all."""
    alone = STATUS | {"sync_id": "early", "syncs": 10, "steps_at_sync": 500, "steps": 900, "arrived": 0}
    together = STATUS | {"sync_id": "late", "syncs": 30, "steps_at_sync": 800, "steps": 800, "arrived": 1}
    coordinator = RunCoordinator(-inf)
    coordinator.run_id, coordinator.sync_id = STATUS["run_id"], "early"  # only that worker has found the new server
    assert coordinator.most_advanced([alone, together]) is together
