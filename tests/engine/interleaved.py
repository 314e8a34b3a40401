"""Workers in one process that run in a seeded random order with stalls, and wait only where real processes would.

Simulated workers switch at every collective, so none is ever ahead of another. These fail if two workers launch
different collectives at the same place in their order, or if all of them wait.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count
from random import Random

import torch
from greenlet import getcurrent, greenlet

from lightning_slowmo.communication.calls import Calls
from lightning_slowmo.communication.gate import Action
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

    def __init__(self, size):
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


class InterleavedCalls(Calls):
    """Answers calls in a task of its own, which the scheduler may stall like any other."""

    def __init__(self, workers):
        super().__init__()
        self.workers = workers
        workers.network.new_tasks.append(self.serve)

    def ask(self, question):
        while (action := question()) is Action.WAIT:
            wait_until(lambda: not self.gate.calling)
        return action

    def serve(self):
        network = self.workers.network
        for number in count():
            name = f"call {number}"
            wait_until(lambda name=name: self.gate.calling or name in network.store)
            if self.gate.calling:
                network.store[name] = self.gate.position
            caller = network.store[name]
            wait_until()
            key = self.workers._post("answers", "answer", self.gate.answer(caller))
            self.gate.conclude(network.wait(key, network.size))


class InterleavedWorkers(SimulatedWorkers):
    _in_lockstep = False

    def __init__(self, rank, network):
        super().__init__(rank, network.size, network.store)
        self.network, self.launched = network, Counter()

    def _open_calls(self, owner):
        return InterleavedCalls(self)

    def _post(self, channel, signature, message):
        key = channel, self.launched[channel]
        self.launched[channel] += 1
        self.network.post(key, self.rank, signature, message)
        return key

    def _exchange(self, message, sent=0, received=0, control=False):
        self._count(sent, received, control)
        copy = message.clone() if isinstance(message, torch.Tensor) else message
        return self.network.wait(self._post("tensors", (type(message), sent), copy), self.size)

    def gather_numbers(self, header):
        self._count(*[header.nbytes * (self.size - 1)] * 2, control=True)
        key = self._post("control", header.shape, header.clone())
        return lambda: torch.stack(self.network.wait(key, self.size))

    def gather_objects(self, value):
        return [*self.network.wait(self._post("control", "object", value), self.size)]

    def send(self, message, to, sources, *, out=()):
        """As over gloo, a send ends only once its receiver has launched the receive."""
        self._count(message.nbytes * len(to), message.nbytes * len(sources), control=False)
        signature = message.shape, message.dtype
        sends = [self._post((self.rank, peer), signature, message.clone()) for peer in to]
        receives = [self._post((peer, self.rank), signature, None) for peer in sources]

        def result():
            for key in (*sends, *receives):
                self.network.wait(key, 2)
            return [self.network.posted[key][peer][1] for key, peer in zip(receives, sources, strict=True)]

        return result


def interleave(size, function, seed):
    """Run a function on each of several workers, and return the results by rank."""
    random, network, results = Random(seed), Network(size), {}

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
