"""Gossip rounds involve only peers, and no result depends on how far the workers have run ahead of each other."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

from lightning_slowmo import PRESETS, Engine, Gossip, SlowMo, SQuARM, SyncError, Threshold, Workers, together
from lightning_slowmo.runtime.schedules import Schedule
from tests.engine.interleaved import interleave, wait_until
from tests.pairwise import each_value

SIZE, STEPS = 5, 24

GOSSIP = {name: PRESETS[name] for name in ("sgp", "osgp", "dpsgd", "choco_sgd")}
GOSSIP |= {
    name: replace(PRESETS[name], sync_every=2) for name in ("sparq_sgd", "squarm_sgd", "qprsgd_gossip", "noloco")
}
OVER_GOSSIP = {f"slowmo over {name}": SlowMo(GOSSIP[name], 100) for name in ("sgp", "dpsgd", "squarm_sgd")}


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
        self.unused = nn.Parameter(torch.zeros(2))
        self.register_buffer("offset", torch.zeros(3))
        for seed, p in enumerate(self.parameters()):
            p.data = torch.randn(p.shape, generator=torch.Generator().manual_seed(seed))

    def forward(self, x):
        return super().forward(x) + self.offset


class WithConstant(Net):
    def __init__(self):
        super().__init__()
        self.constant = nn.Parameter(torch.ones(2))

    def forward(self, x):
        return super().forward(x) + 0 * self.constant.sum()


def train(workers, algorithm, hook=None, steps=STEPS, net=None, **options):
    """Return the worker's parameters after each step. ``hook(step, engine)`` precedes each step."""
    net, generator, history = net or Net(), torch.Generator().manual_seed(workers.rank), []
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    engine = Engine(algorithm, [optimizer], workers, net, defer_outer_step=True, **options)
    for step in range(steps):
        if hook:
            hook(step, engine)
        engine.before_batch()
        optimizer.zero_grad()
        net(torch.randn(4, 3, generator=generator)).sin().mean().backward()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        history.append(torch.cat([p.detach().flatten() for p in net.parameters()]).tolist())
    engine.finish()
    return [*history, [p.tolist() for p in net.parameters()]]


def in_lockstep(work):
    return together(Workers.simulated(SIZE), work)


@pytest.mark.parametrize("name", GOSSIP | OVER_GOSSIP)
def test_a_round_sends_only_to_its_peers(name):
    def work(workers):
        launched, peers = {}, set()

        def record(step, engine):
            launched[step] = workers.launched.copy()
            gossip = engine.runtimes[0].with_bases()[-1]
            for number in (gossip.syncs, gossip.syncs + 1) if step >= 4 else ():
                _, sends, receives = gossip.topology.exchange(workers.rank, number)
                peers.update({(workers.rank, j) for j, _ in sends}, {(j, workers.rank) for j, _ in receives})

        train(workers, (GOSSIP | OVER_GOSSIP)[name], record, steps=32)
        assert peers >= set(launched[20] - launched[4]) != set()  # later, the first workers finish

    interleave(SIZE, work, seed=0)


def overwrite(step, engine, ranks):
    if step == 7 and engine.workers.rank in ranks:
        engine.module[0].weight.data.fill_(5.0)


def unfreeze(step, engine, ranks):
    engine.module[0].requires_grad_(step >= (7 if engine.workers.rank in ranks else 15))


def freeze(step, engine, ranks):
    engine.module[0].requires_grad_(step < (7 if engine.workers.rank in ranks else 15))


def edit_buffer(step, engine, ranks):
    if step >= 7 and engine.workers.rank in ranks:
        engine.module.offset += 0.01 * (1 + engine.workers.rank)


SOME = {name: GOSSIP[name] for name in ("osgp", "dpsgd", "squarm_sgd", "noloco")} | {"slowmo": SlowMo(Gossip(), 10)}


ON_ALL = each_value(SOME, [freeze, unfreeze, overwrite, edit_buffer, overwrite])
ON_ONE = [
    *each_value(SOME, [overwrite, edit_buffer, freeze, unfreeze, unfreeze]),
    *each_value(SOME, [unfreeze, overwrite, unfreeze, freeze, freeze]),
]


@pytest.mark.parametrize(("name", "change"), ON_ALL)
def test_a_change_on_all_workers_has_the_result_of_an_agreement_in_every_round(name, change):
    work = partial(train, algorithm=SOME[name], hook=partial(change, ranks=range(SIZE)))

    def agreeing(workers):
        workers._open_calls = lambda _: None
        return work(workers)

    assert interleave(SIZE, work, seed=1) == in_lockstep(agreeing)


@pytest.mark.parametrize(("name", "change"), ON_ONE)
def test_a_change_on_one_worker_has_the_same_result_in_any_interleaving(name, change):
    work = partial(train, algorithm=SOME[name], hook=partial(change, ranks=[2]))
    assert interleave(SIZE, work, seed=ON_ONE.index((name, change))) == in_lockstep(work)


def test_a_layer_that_one_worker_unfreezes_is_synced_once_all_workers_depend_on_that_worker():
    def work(workers):
        synced = []

        def hook(step, engine):
            unfreeze(step, engine, ranks=[2])
            synced.append(any(p is engine.module[0].weight for p in engine.runtimes[0].synced))

        train(workers, SQuARM("ring", sync_every=1, trigger=Threshold()), hook, steps=12)
        return synced.index(True)

    assert interleave(SIZE, work, seed=0) == [10] * SIZE  # after round 7, and two more for a ring of five


@pytest.mark.parametrize("name", ["choco_sgd", "squarm_sgd"])
def test_a_stall_spreads_by_one_neighbour_per_round(name):
    steps = [0] * 7

    def hook(step, engine):
        steps[engine.workers.rank] = step
        if (step, engine.workers.rank) == (8, 0):
            wait_until(lambda: engine.workers.network.idle)
            assert steps == [8, 8, 9, 10, 10, 9, 8]

    interleave(7, partial(train, algorithm=replace(GOSSIP[name], sync_every=1), hook=hook, steps=13), seed=0)


@pytest.mark.parametrize("name", ["sgp", "osgp", "dpsgd", "choco_sgd"])
def test_no_worker_enters_the_round_of_a_deadline_without_the_worker_that_sets_it(name):
    engines = {}

    def hook(step, engine):
        engines[engine.workers.rank] = engine
        if (step, engine.workers.rank) == (8, 0):
            wait_until(lambda: engine.workers.network.idle)
            furthest = max(each.runtimes[0].steps for each in engines.values())  # the rounds entered, one per step
            assert 8 < furthest <= engine.runtimes[0]._first_round_that_waits()

    interleave(SIZE, partial(train, algorithm=GOSSIP[name], hook=hook), seed=0)


@pytest.mark.parametrize("name", SOME)
def test_a_stop_of_one_worker_is_agreed_after_the_same_step_on_all(name):
    def work(workers):
        agreed = []

        def hook(step, engine):
            agreed.append(engine.has_agreed("stop"))
            if (step, workers.rank) == (6, 3):
                engine.request("stop")

        return train(workers, SOME[name], hook, steps=16), agreed.index(True)

    histories, steps = zip(*interleave(SIZE, work, seed=[*SOME].index(name)), strict=True)
    assert len(set(steps)) == 1
    assert [*histories] == in_lockstep(partial(train, algorithm=SOME[name], steps=16))


@pytest.mark.parametrize("action", ["stop", "save", "terminate"])
def test_a_straggler_takes_all_its_steps_before_a_request_is_agreed(action):
    def work(workers):
        agreed = []

        def hook(step, engine):
            agreed.append(engine.has_agreed(action))
            if (step, workers.rank) == (8, 0):
                wait_until(lambda: workers.network.idle)
            elif (step, workers.rank) == (17, 3):
                engine.request(action)

        train(workers, SQuARM(sync_every=5, trigger=Threshold()), hook)
        return agreed.index(True)

    first, *others = interleave(7, work, seed=0)
    assert first >= 18
    assert others == [first] * 6


OTHER_MESSAGES = {
    "whole models": replace(GOSSIP["qprsgd_gossip"], message="model"),
    "estimates from zero": replace(GOSSIP["squarm_sgd"], initial_estimate="zero"),
}


@pytest.mark.parametrize(("name", "value"), each_value(GOSSIP | OVER_GOSSIP | OTHER_MESSAGES, [torch.nan, torch.inf]))
def test_all_workers_name_the_one_that_has_diverged_and_none_mixes_with_it(name, value):
    """A parameter without a gradient is 1 on all workers, unless a zero or NaN enters a round."""

    def work(workers, diverges):
        engines, history = [], []

        def poison(step, engine):
            engines.append(engine)
            history.append(engine.module.constant.detach().clone())
            if diverges and (step, workers.rank) == (8, 3):
                wait_until(lambda: workers.network.idle)  # its peers wait in the round
                engine.module.constant.register_hook(lambda gradient: gradient + value)

        with pytest.raises(SyncError, match="The parameters of rank 3 have become NaN") if diverges else nullcontext():
            train(workers, (GOSSIP | OVER_GOSSIP | OTHER_MESSAGES)[name], poison, steps=14, net=WithConstant())
        return torch.stack([*history, engines[0].module.constant.detach()]), engines[0]._has_diverged()

    histories, diverged = zip(*interleave(SIZE, partial(work, diverges=True), seed=2), strict=True)
    assert diverged == (False, False, False, True, False)
    healthy = torch.cat([*histories[:3], *histories[4:]])
    undisturbed = torch.cat([history for history, _ in in_lockstep(partial(work, diverges=False))])
    assert (healthy - 1).abs().max() <= (undisturbed - 1).abs().max() + 1e-6


@pytest.mark.parametrize("name", SOME)
def test_workers_with_fewer_steps_take_part_in_all_rounds(name):
    def work(workers):
        return train(workers, SOME[name], steps=(9, 16, 3, 16, 12)[workers.rank])

    def agreeing(workers):
        workers._open_calls = lambda _: None
        return work(workers)

    assert interleave(SIZE, work, seed=3) == in_lockstep(agreeing)


class FollowsTheRate(Schedule):
    shortest, longest = 4, 6

    def period(self, step, rate, epoch):
        return 4 if rate > 0.04 else 6

    def __repr__(self):
        return "FollowsTheRate()"


def test_workers_whose_schedules_give_different_periods_still_take_their_slow_updates_together():
    def work(workers):
        slow_updates = {}

        def hook(step, engine):
            slow_updates.setdefault(engine.runtimes[0].syncs, step)
            if workers.rank % 2:
                engine.runtimes[0].optimizer.param_groups[0]["lr"] = 0.01

        train(workers, SlowMo(Gossip(), FollowsTheRate()), hook)
        return [*slow_updates.values()][1:]

    for seed in range(3):
        assert interleave(SIZE, work, seed) == [[6, 12, 18]] * SIZE


def test_a_model_from_before_the_step_is_sent_before_the_step_and_counts_once():
    def work(workers):
        launched, payloads = [], []

        def hook(step, engine):
            launched.append(workers.launched[workers.rank, (workers.rank + 1) % SIZE])
            payloads.append(engine.total.payload_bytes)

        train(workers, "dpsgd", hook, steps=6)
        return launched, payloads

    model = sum(p.nbytes for name, p in Net().named_parameters() if name != "unused")
    assert interleave(SIZE, work, seed=0)[0] == ([0, 2, 3, 4, 5, 6], [2 * model * step for step in range(6)])
