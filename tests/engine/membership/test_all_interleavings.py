"""In any order of the workers, all launch the same collectives and finish, and act on a request after the same batch.

A draw has uneven epochs, or else collectives of Lightning and the user within and between any batches,
skipped steps and signals. All have stragglers, barriers, expired clocks and probes. The workers raise an error if their
collectives differ, or if all of them wait.
``python -m tests.engine.membership.test_all_interleavings 1000`` plays more draws.
"""

import sys
from collections import Counter
from dataclasses import dataclass, field, replace
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Gossip, Lean, LocalSGD, NoLoCo, SlowMo, SQuARM, Stages, Threshold
from lightning_slowmo.communication.calls import ThreadedCalls
from lightning_slowmo.communication.gate import Gate, GateState
from lightning_slowmo.engine.membership.lease import Lease
from lightning_slowmo.engine.skipped_steps import SkippedSteps
from lightning_slowmo.strategies.fit.clocks import Clocks
from tests.engine.interleaved import Deadlock, Mismatch, interleave, wait_until

EPOCHS, LONGEST = 3, 9
NEVER = EPOCHS, 0

ALGORITHMS = {
    "blocking": LocalSGD(7),
    "streamed": Lean(Stages({0: 4})),
    "every step": Gossip(overlap=1),
    "gossip under slow updates": SlowMo(Gossip(), 4),
    "pairs": NoLoCo(5),
    "neighbours": SQuARM(sync_every=2, trigger=Threshold()),
}

SEEDS = dict.fromkeys(("blocking", "every step", "pairs"), range(6))
SEEDS |= dict.fromkeys(("streamed", "gossip under slow updates", "neighbours"), range(6, 12))

PLACES = "before the backward pass", "after the step", "after the batch"


@dataclass(frozen=True)
class Plan:
    """What the workers do. A batch is given by its epoch and its index in that."""

    size: int
    kind: str  # "even", or "uneven", where the others train on
    lengths: list[list[int]]  # by epoch and worker
    barriers: set[tuple[int, int]]
    expiry: tuple[int, int]  # of a clock, which then stays overdue
    stalls: set[tuple[int, int, int]]  # batch and worker: it waits until no other worker can continue
    requests: set[tuple[int, int, int]]
    signals: set[tuple[int, int, int]] = field(default_factory=set)
    skips: set[tuple[int, int, int]] = field(default_factory=set)
    collectives: set[tuple[int, int, str]] = field(default_factory=set)  # batch and place

    @classmethod
    def drawn(cls, seed):
        random = Random(seed)
        size, kind = random.choice([3, 4]), ("even", "uneven")[seed % 2]
        batches = [(epoch, index) for epoch in range(EPOCHS) for index in range(LONGEST)]

        def on_single_workers(count):
            return {(*random.choice(batches), random.randrange(size)) for _ in range(count)}

        lengths = [
            [LONGEST if kind == "even" else random.randint(1, LONGEST) for _ in range(size)] for _ in range(EPOCHS)
        ]
        lengths[random.randrange(EPOCHS)] = [LONGEST] * size
        barriers = {(epoch, index) for epoch, index in random.sample(batches, 2) if index + 1 < min(lengths[epoch])}
        common = size, kind, lengths, barriers, random.choice(batches), on_single_workers(3), on_single_workers(2)
        if kind != "even":
            return cls(*common)
        share = random.choice([0.05, 0.2, 1])
        collectives = {(*batch, place) for batch in batches for place in PLACES if random.random() < share}
        skips = {(*batch, rank) for batch in random.sample(batches, 2) for rank in range(size)}
        plan = cls(*common, on_single_workers(2), skips, collectives)
        if share == 1:
            return replace(plan, skips=skips | on_single_workers(4))
        # A worker that has skipped alone may be in a later batch, whose collective would precede a request's.
        return plan if seed % 4 else replace(plan, skips=skips | on_single_workers(4), signals=set(), expiry=NEVER)


class Loop:
    """One worker's loop, which calls the engine, the clocks and the meetings as the Trainer does.

    Attributes:
        served: the batches after which it has saved or has run a clock's callback.
    """

    def __init__(self, workers, algorithm, plan):
        self.workers, self.plan, self.batch, self.served = workers, plan, (0, 0), []
        self.net = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.01)
        self.generator = torch.Generator().manual_seed(workers.rank)
        self.engine = Engine(algorithm, [self.optimizer], workers, self.net, defer_outer_step=True)
        self.timer = SimpleNamespace(time_remaining=lambda: 0 if self.batch >= plan.expiry else 1)
        self.clocks, self.steps = Clocks([self.timer], workers.rank == 0), SkippedSteps(self.engine)

    def run(self):
        for epoch, lengths in enumerate(self.plan.lengths):
            for index in range(lengths[self.workers.rank]):
                self.batch = epoch, index
                self.train_batch()
                self.end_batch()
                if self.batch in self.plan.barriers:
                    self.engine.barrier()
            if self.plan.kind != "uneven":
                self.steps.before_collective("the vote")
                self.workers.foreign_collective(f"the vote at the end of epoch {epoch}")
            self.engine.barrier()
        self.engine.finish()
        return self

    def is_drawn(self, events):
        return (*self.batch, self.workers.rank) in events

    def collective(self, place):
        if (*self.batch, place) in self.plan.collectives:
            self.steps.before_collective(place)
            self.workers.foreign_collective((*self.batch, place))

    def train_batch(self):
        wait_until(lambda: self.workers.network.idle or not self.is_drawn(self.plan.stalls))
        self.clocks.due = False
        self.engine.before_batch()
        for action, events in (("validate", self.plan.requests), ("save", self.plan.signals)):
            if self.is_drawn(events):
                self.engine.request(action)
        self.optimizer.zero_grad()
        loss = self.net(torch.randn(4, 2, generator=self.generator)).sin().mean()
        self.collective("before the backward pass")
        loss.backward()
        self.engine.exchange_gradients()
        if not self.is_drawn(self.plan.skips):
            self.engine.before_step()
            self.engine.prepare_step()
            self.engine.before_update()
            self.optimizer.step()
            self.count()
        self.collective("after the step")

    def count(self):
        self.clocks.send(self.engine)
        self.engine.after_step()
        self.clocks.receive(self.engine)

    def end_batch(self):
        self.clocks.run_if_due(self.timer, self.serve, "clock")
        if self.engine.has_agreed("validate"):
            self.engine.clear_request("validate")
        if self.engine.has_agreed("save"):
            self.serve("save")
            self.engine.barrier()
            self.engine.clear_request("save")
        self.collective("after the batch")

    def serve(self, action):
        self.steps.before_collective(action)
        self.workers.foreign_collective(action)
        self.served.append((action, self.batch))


def play(name, seed):
    """Play a draw, check what must hold in any, and return the first worker's loop."""
    plan, random = Plan.drawn(seed), Random(seed)
    with patch.object(Lease, "_length", lambda *_: random.randint(1, 5)):
        first, *others = interleave(plan.size, lambda each: Loop(each, ALGORITHMS[name], plan).run(), seed, probes=0.3)
    skipping = [*Counter(skip[:2] for skip in plan.skips).values()]
    for loop in (first, *others):
        assert all(map(torch.equal, loop.net.parameters(), first.net.parameters(), strict=True)), seed
        assert loop.engine.total.count == first.engine.total.count, seed
        assert loop.engine.membership.requests - {"clock"} == loop.engine.membership.agreed_requests, seed
        assert [action for action, _ in loop.served].count("clock") <= 1, seed
        if plan.kind == "even":
            assert loop.served == first.served, seed
            assert loop.engine.replica.steps == first.engine.replica.steps, seed
            assert skipping.count(plan.size) <= EPOCHS * LONGEST - loop.engine.replica.steps <= len(skipping), seed
    return first


@pytest.mark.parametrize("name", ALGORITHMS)
def test_all_workers_launch_the_same_collectives_and_finish(name):
    served = {action for seed in SEEDS[name] for action, _ in play(name, seed).served}
    assert served == {"clock", "save"}


def test_the_draws_have_calls_that_a_probe_makes_void(monkeypatch):
    conclude, void = Gate.conclude, []

    def noting(gate, answers):
        void.append(gate.state is GateState.PROMISED and None in answers)
        conclude(gate, answers)

    monkeypatch.setattr(Gate, "conclude", noting)
    assert any(play("every step", seed) and any(void) for seed in SEEDS["every step"])


def cut_a_straggler_short(lease, step, agreement):
    lease._compare_and_set(lease._end if lease._value else 0, lease._closed_for)
    return lease._closed_for == agreement


FAULTS = {
    "does not meet before a collective": ("blocking", SkippedSteps, "meet", lambda *_: None),
    "cuts a straggler short": ("blocking", Lease, "ends_after", cut_a_straggler_short),
    "serves an overdue clock again": ("pairs", Clocks, "_has_expired", lambda _, timer: not timer.time_remaining()),
    "probes a worker that has finished": ("every step", ThreadedCalls, "stop_probing", ThreadedCalls.close),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_worker_fails_that_test_if_it(fault, monkeypatch):
    name, *replacement = FAULTS[fault]
    monkeypatch.setattr(*replacement)
    with pytest.raises((Deadlock, Mismatch, AssertionError, RuntimeError)):
        [play(name, seed) for seed in SEEDS[name]]


if __name__ == "__main__":
    for seed in range(int(sys.argv[1])):
        play([*ALGORITHMS][seed // 4 % len(ALGORITHMS)], seed)
