"""Workers in one process that run in a seeded random order with stalls, and wait only where real processes would.

Simulated workers switch at every collective, so none is ever ahead of another. These fail if two workers launch
different collectives at the same place in their order, or if all of them wait. The calls are the shipped ones: their
thread is one more task, and only the store, the process group and the threading primitives are replaced.
"""

from collections import Counter, defaultdict
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import torch
from greenlet import getcurrent, greenlet

from lightning_slowmo.communication import calls
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.communication.simulated import modes
from lightning_slowmo.communication.workers import SimulatedWorkers

MOST_TURNS = 200_000
"""More turns than this mean that the workers repeat collectives forever."""


class Deadlock(AssertionError):
    """No worker can continue."""


class Mismatch(AssertionError):
    """Two workers have launched different collectives."""


def wait_until(condition=lambda: True):
    """Let the scheduler run other tasks, at least until the condition holds."""
    restore = modes()
    getcurrent().parent.switch(condition)
    restore()


class Network:
    """The messages of all workers, by channel and by their place in the channel's order."""

    def __init__(self, size, random, probes):
        self.random, self.probes = random, probes  # the share of the waits for tensors that probe the other workers
        self.calls, self.writes, self.closed = {}, 0, set()  # the calls' store, and who has closed their group
        self.size, self.store, self.posted, self.rows = size, {}, defaultdict(dict), {}
        self.new_tasks, self.idle = [], False  # idle: whether no task has been able to run

    def post(self, key, rank, signature, message):
        """Launch a worker's part of an operation."""
        for other, (expected, _) in self.posted[key].items():
            if expected != signature:
                raise Mismatch(f"{key}: worker {rank} launches {signature}, and worker {other} {expected}")
        self.posted[key][rank] = signature, message

    def wait(self, key, count):
        """Wait until this many workers have launched an operation, and return the list of their messages."""
        wait_until(lambda: len(self.posted[key]) == count)
        return self.rows.setdefault(key, [message for _, (_, message) in sorted(self.posted[key].items())])


class CallsStore:
    """One worker's connection to the store. Other tasks may run before each operation."""

    def __init__(self, network):
        self.network, self.seen = network, 0

    def set(self, key, value):
        wait_until()
        self.network.calls[key] = value
        self.network.writes += 1

    def check(self, keys):
        wait_until()
        self.seen = self.network.writes
        return all(key in self.network.calls for key in keys)

    def get(self, key):
        wait_until()
        return self.network.calls[key]


class CallsPlane:
    """The process group of the answers. As with gloo, an all-gather fails if a worker has closed it."""

    timeout, detecting_loss = TIMEOUT, nullcontext

    def __init__(self, workers):
        self.workers, self.network = workers, workers.network

    def gather_numbers(self, message):
        key, network = self.workers._post("answers", "answer", message), self.network
        wait_until(lambda: len(network.posted[key]) == network.size or network.closed)
        if len(network.posted[key]) < network.size:
            raise RuntimeError("Connection closed by peer")
        return lambda: torch.stack(network.wait(key, network.size))

    def close(self):
        self.network.closed.add(self.workers.rank)


class TaskEvent:
    """The event on which the calls' thread sleeps. Its timeout expires only if a poll would find something new."""

    def __init__(self, store):
        self.store, self.flag = store, False

    def set(self):
        self.flag = True

    def clear(self):
        self.flag = False

    def wait(self, _):
        wait_until(lambda: self.flag or self.store.seen < self.store.network.writes)


class TaskCondition(nullcontext):
    """A condition for tasks, which switch only where they wait and so need no lock."""

    notifications = 0

    def notify_all(self):
        self.notifications += 1

    def wait(self, _):
        before = self.notifications
        wait_until(lambda: self.notifications > before)
        return True


class InterleavedWorkers(SimulatedWorkers):
    _in_lockstep = False

    def __init__(self, rank, network):
        super().__init__(rank, network.size, network.store)
        self.network, self.launched = network, Counter()
        self._overlaps = False

    def _open_calls(self, owner):
        def task(target, args, **_):
            start = partial(self.network.new_tasks.append, partial(target, *args))
            return SimpleNamespace(start=start, join=lambda _: wait_until())

        store = CallsStore(self.network)
        with patch.multiple(calls, Thread=task, Event=partial(TaskEvent, store), Condition=TaskCondition):
            self._calls.append(calls.ThreadedCalls(CallsPlane(self), store, self.poll_seconds))
        return self._calls[-1]

    def _compare_and_set(self, *arguments):
        wait_until()
        return super()._compare_and_set(*arguments)

    def _wait_for_tensors(self, key, count):
        """Wait as for NCCL, which may end later than on the other workers, and is probed meanwhile."""
        probes = self._calls if self.network.random.random() < self.network.probes else ()
        messages = self.network.wait(key, count)
        for each in 3 * probes:
            each._probed_at = -calls.PROBE_SECONDS
            each.probe(calls.PROBE_SECONDS)
            wait_until()
        return messages

    def foreign_collective(self, signature):
        """Run a collective of Lightning or the user, in a process group of its own."""
        self.network.wait(self._post("foreign", signature, None), self.size)

    @contextmanager
    def in_background(self, enabled=True):
        self._overlaps = enabled
        yield
        self._overlaps = False

    def _post(self, channel, signature, message):
        key = channel, self.launched[channel]
        self.launched[channel] += 1
        self.network.post(key, self.rank, signature, message)
        return key

    def _exchange(self, message, sent=0, received=0, control=False):
        self._count(sent, received, control)
        copy = message.clone() if isinstance(message, torch.Tensor) else message
        return self._wait_for_tensors(self._post("tensors", (type(message), sent), copy), self.size)

    def gather_numbers(self, header):
        self._count(*[header.nbytes * (self.size - 1)] * 2, control=True)
        key = self._post("control", header.shape, header.clone())
        return lambda: torch.stack(self.network.wait(key, self.size))

    def gather_objects(self, value):
        return [*self.network.wait(self._post("control", "object", value), self.size)]

    def send(self, message, to, sources, *, out=()):
        """As over gloo, a send ends only once its receiver has launched the receive. An overlap ignores that."""
        self._count(message.nbytes * len(to), message.nbytes * len(sources), control=False)
        signature = message.shape, message.dtype
        sends = [self._post((self.rank, peer), signature, message.clone()) for peer in to]
        receives = [self._post((peer, self.rank), signature, None) for peer in sources]

        awaited = receives if self._overlaps and sources else [*sends, *receives]

        def result():
            for key in awaited:
                self._wait_for_tensors(key, 2)
            return [self.network.posted[key][peer][1] for key, peer in zip(receives, sources, strict=True)]

        return result


def interleave(size, function, seed, probes=0.0):
    """Run a function on each of several workers, and return the results by rank. See Network for ``probes``."""
    random, results = Random(seed), {}
    network = Network(size, random, probes)

    def work(rank):
        results[rank] = function(InterleavedWorkers(rank, network))

    conditions = {greenlet(lambda rank=rank: work(rank)): lambda: True for rank in range(size)}
    restore, stalled = modes(), []
    try:
        for _ in range(MOST_TURNS):
            if len(results) == size:
                return [results[rank] for rank in range(size)]
            while network.new_tasks:
                conditions[greenlet(network.new_tasks.pop())] = lambda: True
            if random.random() < 0.03:  # they stay stalled for as long as any other task can run
                stalled = random.sample([*conditions], random.randrange(len(conditions)))
            ready = [task for task, condition in conditions.items() if condition()]
            if not ready and network.idle:
                raise Deadlock(f"workers {sorted(set(range(size)) - results.keys())} wait forever")
            network.idle = not ready
            if not ready:
                continue
            task = random.choice([task for task in ready if task not in stalled] or ready)
            restore()
            conditions[task] = task.switch()
            if task.dead:
                del conditions[task]
        raise Deadlock("the workers repeat collectives forever")
    finally:
        for task in filter(None, conditions):
            with suppress(Exception):  # the first error is the cause
                task.throw()
        restore()
