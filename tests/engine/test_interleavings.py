"""In any order of the workers, with uneven epochs, requests and barriers, all launch the same collectives and finish.

The workers raise an error if their collectives differ, or if all of them wait.
"""

from dataclasses import dataclass
from random import Random

import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Gossip, Lean, LocalSGD, NoLoCo, SlowMo, SQuARM, Stages
from lightning_slowmo.engine.control_protocol import ControlProtocol
from tests.engine.interleaved import Deadlock, Mismatch, interleave, wait_until

EPOCHS, LONGEST = 3, 9

ALGORITHMS = {
    "blocking": LocalSGD(3),
    "streamed": Lean(Stages({0: 4})),
    "every step": Gossip(overlap=1),
    "gossip under slow updates": SlowMo(Gossip(), 4),
    "pairs": NoLoCo(3),
    "neighbours": SQuARM(sync_every=2),
}


@dataclass(frozen=True)
class Plan:
    """What the workers do. Steps are counted within an epoch."""

    size: int
    streams: bool  # whether the workers announce their last batches; otherwise the others train on
    lengths: list[list[int]]  # by epoch and worker
    barriers: set[tuple[int, int]]  # epoch and step
    requests: set[tuple[int, int, int]]  # epoch, step and worker

    @classmethod
    def drawn(cls, seed):
        random = Random(seed)
        size = random.choice([3, 4])
        lengths = [[random.randint(1, LONGEST) for _ in range(size)] for _ in range(EPOCHS)]
        lengths[random.randrange(EPOCHS)] = [LONGEST] * size
        barriers = {(epoch, random.randint(1, LONGEST)) for epoch in range(EPOCHS)}
        barriers = {(epoch, step) for epoch, step in barriers if step < min(lengths[epoch])}
        requests = {(random.randrange(EPOCHS), random.randint(1, LONGEST), random.randrange(size)) for _ in range(2)}
        return cls(size, random.random() < 0.5, lengths, barriers, requests)


def train(workers, algorithm, plan):
    """Return the final model, the number of syncs, and the requests that were made but never agreed."""
    net = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    optimizer, generator = torch.optim.SGD(net.parameters(), 0.01), torch.Generator().manual_seed(workers.rank)
    engine = Engine(algorithm, [optimizer], workers, net, defer_outer_step=True)
    engine.set_equal_lengths(not plan.streams)
    for epoch, lengths in enumerate(plan.lengths):
        engine.start_epoch()
        for step in range(1, lengths[workers.rank] + 1):
            wait_until()
            engine.before_batch()
            optimizer.zero_grad()
            net(torch.randn(4, 2, generator=generator)).sin().mean().backward()
            engine.after_backward()
            optimizer.step()
            if (epoch, step, workers.rank) in plan.requests:
                engine.request("validate")
            engine.after_step(last=step == lengths[workers.rank])
            if engine.has_agreed("validate"):
                engine.clear_request("validate")
            if engine.membership.epoch_ended:
                break
            if (epoch, step) in plan.barriers:
                engine.barrier()
        if plan.streams:
            workers.gather_objects("a collective of the user at the end of an epoch")
        engine.barrier()
    engine.finish()
    unheard = engine.membership.requests - engine.membership.agreed_requests
    return [p.tolist() for p in net.parameters()], engine.total.count, unheard


def play(name, seed):
    plan = Plan.drawn(seed)
    return interleave(plan.size, lambda workers: train(workers, ALGORITHMS[name], plan), seed)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_all_workers_launch_the_same_collectives_and_finish(name):
    for seed in range(12):
        models, syncs, unheard = zip(*play(name, seed), strict=True)
        assert all(model == models[0] for model in models), seed
        assert len(set(syncs)) == 1, seed
        assert not any(unheard), seed


def test_a_worker_that_leaves_the_epoch_before_the_others_know_fails_that_test(monkeypatch):
    monkeypatch.setattr(ControlProtocol, "must_join_next_sync", False)
    with pytest.raises((Deadlock, Mismatch)):
        [play("streamed", seed) for seed in range(12)]
