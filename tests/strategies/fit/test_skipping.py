"""Random patterns of optimizer steps, on real processes, under the Trainer, Fabric and a plain loop.

A pattern that all ranks share gives DDP's steps. One rank's skip beside a collective leaves the ranks equal.
"""

import os
import re
import signal
import time
import warnings
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import timedelta
from random import Random
from unittest.mock import patch

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch.distributed import all_reduce

from lightning_slowmo import (
    AllReduce,
    Gossip,
    Lean,
    SlowMo,
    SlowMoFabricStrategy,
    SlowMoStrategy,
    Stages,
    Workers,
    local_steps,
)
from tests.harness import busy, run, run_trainers
from tests.on_workers import on_workers, timeout
from tests.strategies.models import Regression, data, numbers, trainer

BATCHES = 30
ALGORITHMS = SlowMo(sync_every=2), Gossip(overlap=1), Lean(Stages({0: 4}))
DRAWS = [(2, range(4)), pytest.param(3, range(4, 12), marks=pytest.mark.slow)]


@dataclass(frozen=True)
class Pattern:
    """What each batch does with each optimizer: "step", "drop" the gradient, or "accumulate" it."""

    actions: list[list[str]]  # by optimizer and batch
    skips: dict[tuple[int, int], tuple[int, float]]  # by optimizer and batch: the rank, and the factor of its loss
    reduces_early: bool  # whether the user's all-reduce precedes the backward pass, or directly follows the step
    idiom: bool = False

    @classmethod
    def drawn(cls, seed, size):
        random, actions = Random(seed), []
        for _ in range(1 + seed % 2):
            row = []
            while len(row) < BATCHES:
                row += (["accumulate"] * random.choice([0, 0, 1, 2]) + ["step"]) * random.randint(2, 10)
            actions.append(["drop" if random.random() < 0.1 else action for action in row[:BATCHES]])
        steps = [(number, i) for number, row in enumerate(actions) for i, action in enumerate(row) if action == "step"]
        skips = {step: (random.randrange(size), random.choice([1, torch.nan])) for step in random.sample(steps, 4)}
        return cls(actions, skips, reduces_early=seed % 4 >= 2)

    def optimizers(self, net):
        parts = [net] if len(self.actions) == 1 else [net[:-1], net[-1]]
        return [torch.optim.SGD(part.parameters(), 0.02) for part in parts]

    def train_batch(self, index, loss_of_batch, optimizers, backward):
        """Return the optimizers that have stepped."""
        stepped = []
        for number, optimizer in enumerate(optimizers):
            action, (rank, factor) = self.actions[number][index], self.skips.get((number, index), (None, 1))
            loss, skips = loss_of_batch(), rank == dist.get_rank()
            if self.skips and self.reduces_early:
                all_reduce(loss.detach().clone())
            backward(loss)
            if skips:
                optimizer.param_groups[0]["params"][0].grad.mul_(factor)
            if skips and self.idiom:
                optimizer.zero_grad()
            if action == "step" and (self.idiom or not skips):
                optimizer.step()
                stepped.append(number)
            if self.skips and not self.reduces_early and number == len(optimizers) - 1:
                all_reduce(loss.detach())
            if action != "accumulate":
                optimizer.zero_grad()
        return stepped


class Following(Regression):
    def __init__(self, pattern):
        super().__init__(batch_norm=True)
        self.pattern, self.history, self.automatic_optimization = pattern, [], False

    def training_step(self, batch, index):
        optimizers = self.trainer.strategy._lightning_optimizers
        self.stepped = self.pattern.train_batch(index, lambda: self.loss(batch), optimizers, self.manual_backward)
        for number, config in enumerate(self.trainer.lr_scheduler_configs):
            if number in self.stepped:
                config.scheduler.step()

    def on_train_batch_end(self, *_):
        rates = [optimizer.param_groups[0]["lr"] for optimizer in self.trainer.optimizers]
        self.history.append((self.stepped, self.global_step, rates))

    def configure_optimizers(self):
        optimizers = self.pattern.optimizers(self.net)
        scheduled = [] if self.pattern.skips else optimizers
        return optimizers, [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in scheduled]


def fit(rank, size, pattern, strategy, **arguments):
    trainer(size, strategy, **arguments).fit(module := Following(pattern), data(rank, 4 * BATCHES))
    return module


def compare_with_ddp(rank, size, seeds):
    for seed in seeds:
        pattern, strategy = (
            replace(Pattern.drawn(seed, size), skips={}),
            SlowMoStrategy(ALGORITHMS[seed % 3], sync_timeout=timeout()),
        )
        ours, ddp = (fit(rank, size, pattern, each, max_steps=25) for each in (strategy, DDPStrategy()))
        assert ours.history == ddp.history, seed
        assert sum(runtime.steps for runtime in strategy.engine.runtimes) == ddp.global_step, seed


@pytest.mark.processes
@pytest.mark.parametrize(("size", "seeds"), DRAWS)
def test_a_pattern_that_all_ranks_share_gives_the_steps_and_rates_of_ddp(size, seeds):
    run_trainers(size, compare_with_ddp, size, seeds)


def with_trainer(rank, size, pattern, algorithm):
    module = fit(rank, size, pattern, strategy := SlowMoStrategy(algorithm, sync_timeout=timeout()), max_epochs=1)
    return strategy.engine, numbers(module), [step for _, step, _ in module.history]


def train(rank, pattern, net, optimizers, backward):
    for index, (x, y) in enumerate(data(rank, 4 * BATCHES)):
        pattern.train_batch(index, lambda x=x, y=y: (net(x) - y).square().mean(), optimizers, backward)
    dist.barrier()


def with_fabric(rank, size, pattern, algorithm):
    fabric = L.Fabric(accelerator="cpu", devices=size, strategy=SlowMoFabricStrategy(algorithm, timeout=timeout()))
    fabric.launch()
    model, *optimizers = fabric.setup(net := Regression(batch_norm=True).net, *pattern.optimizers(net))
    train(rank, pattern, model, optimizers, fabric.backward)
    fabric.strategy.finish()
    return fabric.strategy.engine, numbers(net)


def with_plain_loop(rank, size, pattern, algorithm):
    if not dist.is_initialized():
        dist.init_process_group("gloo", timeout=timeout())
    net = Regression(batch_norm=True).net
    with local_steps(net, optimizers := pattern.optimizers(net), algorithm) as steps:
        train(rank, pattern, net, optimizers, torch.Tensor.backward)
    return steps.engine, numbers(net)


def compare_with_the_idiom(rank, size, seeds, loop):
    Workers.poll_seconds, found = 0.05, []
    for seed in seeds:
        pattern, algorithm = Pattern.drawn(seed, size), ALGORITHMS[seed % 3]
        engine, *results = loop(rank, size, pattern, algorithm)
        found.append(([runtime.steps for runtime in engine.runtimes], engine.total.count, results[0]))
        if isinstance(algorithm, SlowMo) and len(pattern.actions) == 1 and not pattern.reduces_early:
            assert results[0] == loop(rank, size, replace(pattern, idiom=True), algorithm)[1], seed
    return found


@pytest.mark.processes
@pytest.mark.parametrize("loop", [with_trainer, with_fabric, with_plain_loop])
@pytest.mark.parametrize(("size", "seeds"), DRAWS)
def test_one_ranks_skip_beside_a_collective_leaves_equal_ranks_and_before_one_gives_the_idioms_weights(
    size, seeds, loop
):
    first, *others = run_trainers(size, compare_with_the_idiom, size, seeds, loop)
    assert all(other == first for other in others)


def loop_with(workers, train_batch, algorithm=ALGORITHMS[0], batches=12, hooked=True, **options):
    """Call ``train_batch(index, loss, optimizer)`` for each batch, and return the steps that the engine has counted."""
    net, workers.poll_seconds = Regression(batch_norm=True).net, 0.05
    optimizer, forward = torch.optim.SGD(net.parameters(), 0.02), net if hooked else net.forward
    with local_steps(net, optimizer, algorithm, workers, **options) as steps:
        for index, (x, y) in enumerate(data(workers.rank, 4 * batches)):
            optimizer.zero_grad()
            train_batch(index, (forward(x) - y).square().mean(), optimizer)
    return steps.engine.replica.steps


def skipping(workers, skipped, collective=dist.barrier):
    """Return a batch that ends in a collective, and whose backward pass and step rank 1 skips at these indices."""

    def train_batch(index, loss, optimizer):
        if workers.rank == 0 or index not in skipped:
            loss.backward()
            optimizer.step()
        collective()

    return train_batch


def wrapped():
    return dict(vars(dist.ProcessGroup)), dict(vars(dist.Work))


@on_workers(2)
def test_nothing_is_wrapped_without_track_skipped_steps(workers):
    methods = wrapped()

    def train_batch(*_):
        seen.append(wrapped() == methods)

    seen = []
    for tracks in (False, True):
        loop_with(workers, train_batch, batches=1, track_skipped_steps=tracks)
    assert seen == [True, False]


@on_workers(2)
def test_a_skip_is_counted_before_every_kind_of_collective(workers):
    x, pair, group, methods = torch.ones(1), torch.ones(2), dist.new_group(), wrapped()
    for collective in (
        lambda: dist.all_gather_object([None, None], 0),
        lambda: dist.all_gather_single(pair, x),
        lambda: dist.all_to_all_single(pair, torch.ones(2)),
        lambda: dist.broadcast(x, 0, group),
        torch.inference_mode()(lambda: dist.reduce(x, 1)),
        lambda: dist.all_reduce(x, async_op=True).wait(),
        dist.monitored_barrier,
        dist.new_group,
        lambda: dist.new_group([0]),
        lambda: work.wait() if (work := dist.all_reduce(x, async_op=workers.rank == 1)) else None,
    ):
        assert loop_with(workers, skipping(workers, {0, 1}, collective), batches=4) == 4
    assert wrapped() == methods


@on_workers(2)
def test_no_meeting_precedes_a_group_that_only_its_members_create(workers):
    def create_own_group():
        dist.new_group([workers.rank], use_local_synchronization=True)

    assert loop_with(workers, skipping(workers, (), bool if workers.rank else create_own_group), batches=1) == 1
    if workers.rank:  # torch names later groups by a count that must be equal on all ranks
        create_own_group()


@on_workers(2)
def test_a_skip_is_counted_in_a_loop_that_bypasses_the_forward_hook(workers):
    assert loop_with(workers, skipping(workers, {3, 11}), hooked=False) == 12


@on_workers(2)
def test_a_rank_that_keeps_skipping_catches_up_at_rare_collectives_before_the_backward_pass(workers):
    def train_batch(index, loss, optimizer):
        if index % 20 == 0:
            all_reduce(loss.detach().clone())
        loss.backward()
        if workers.rank == 0 or index % 2 == 0:
            optimizer.step()

    assert loop_with(workers, train_batch, batches=41) == 41


@on_workers(2)
def test_ranks_may_accumulate_different_numbers_of_batches_for_a_step(workers):
    def train_batch(index, loss, optimizer):
        loss.backward()
        if index % (1 + workers.rank) == workers.rank:
            optimizer.step()
            dist.barrier()

    assert loop_with(workers, train_batch, batches=6 * (1 + workers.rank)) == 6


@on_workers(2)
def test_a_call_of_the_users_costs_one_control_message_and_a_batch_without_one_costs_none(workers):
    def messages(collective):
        with patch.object(workers, "gather_numbers", wraps=workers.gather_numbers) as gather:
            loop_with(workers, skipping(workers, {}, collective), SlowMo(sync_every=100))
        return gather.call_count

    alone = messages(lambda: None)
    assert alone < 12
    assert messages(dist.barrier) == messages(lambda: dist.all_gather_object([0, 0], 1)) == alone + 12
    assert messages(lambda: dist.barrier(async_op=True).wait()) == alone


@on_workers(2)
def test_a_meeting_does_not_read_the_parameters(workers):
    def train_batch(index, loss, optimizer):
        loss.backward()
        optimizer.step()
        with torch.profiler.profile(record_shapes=True) as profile:
            dist.barrier()
        assert not [event for event in profile.events() if [4, 5] in event.input_shapes or "norm" in event.name]

    loop_with(workers, train_batch, batches=2)


@on_workers(2)
def test_ranks_may_launch_an_asynchronous_collective_on_either_side_of_a_sync(workers):
    def train_batch(index, loss, optimizer):
        loss.backward()
        works = [dist.barrier(async_op=True)] if workers.rank == 0 else []
        optimizer.step()
        time.sleep(0.5 * (index == 1) * workers.rank)  # the other rank then looks for a deadlock
        (works[0] if works else dist.barrier(async_op=True)).wait()

    assert loop_with(workers, train_batch, batches=4) == 4


@on_workers(2)
def test_the_wait_for_every_kind_of_asynchronous_collective_ends_at_once(workers):
    x, pair = torch.ones(1), torch.ones(2)

    def train_batch(*_):
        for function, *arguments in (
            (dist.all_gather_single, pair, x),
            (dist.all_gather, [*pair.split(1)], x),
            (dist.all_to_all_single, pair, torch.ones(2)),
            (dist.broadcast, x, 0),
            (dist.gather, x, None if workers.rank else [*pair.split(1)]),
            (dist.reduce, x, 0),
            (dist.scatter, x, None if workers.rank else [*pair.split(1)]),
            (dist.reduce_scatter_single, x, pair),
        ):
            start = time.monotonic()
            function(*arguments, async_op=True).wait()
            assert time.monotonic() - start < workers.timeout.total_seconds(), function

    loop_with(workers, train_batch, batches=1)


def outwait_a_monitored_barrier(rank, file):
    def train_batch(*_):
        if rank:
            signals.wait(["barrier has ended"], timeout() / 2)
            return
        try:
            dist.monitored_barrier(group, timedelta(seconds=0.1))
        finally:
            signals.set("barrier has ended", "")

    group, signals = dist.new_group(), dist.FileStore(str(file), 2)
    with closing(workers := Workers.from_world(timeout())):
        loop_with(workers, train_batch, batches=1)


@pytest.mark.processes
def test_a_monitored_barrier_still_names_a_straggler_within_its_own_timeout(tmp_path):
    error, _ = run(2, outwait_a_monitored_barrier, tmp_path / "signals", expect_failure=True)
    assert "Rank 1 failed to pass monitoredBarrier" in error


def skip_before_rank_zero_first(rank):
    fabric = L.Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(ALGORITHMS[0], timeout=timeout()))
    fabric.launch()
    model, optimizer = fabric.setup(net := Regression().net, torch.optim.SGD(net.parameters(), 0.02))
    for index, (x, y) in enumerate(data(rank, 16)):
        fabric.backward((model(x) - y).square().mean())
        if (rank, index) != (1, 1):
            optimizer.step()
        with fabric.rank_zero_first():
            optimizer.zero_grad()
    fabric.strategy.finish()
    return fabric.strategy.engine.replica.steps, numbers(net)


@pytest.mark.processes
def test_a_skip_is_counted_before_fabrics_rank_zero_first():
    first, second = run_trainers(2, skip_before_rank_zero_first)
    assert first == second
    assert first[0] == 4


@on_workers(2)
def test_nested_local_steps_warn_that_a_skip_would_deadlock(workers):
    def nest(**options):
        net = Regression().net
        with closing(inner := Workers.from_world(timeout())), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with local_steps(net, torch.optim.SGD(net.parameters(), 0.02), "slowmo", inner, **options):
                return sum("nested in another" in str(warning.message) for warning in caught)

    counts = [nest()]
    loop_with(workers, lambda *_: counts.extend([nest(), nest(track_skipped_steps=False)]), batches=1)
    assert counts == [0, 1, 0]


def wait_longer_than_a_sync_may(rank, seconds):
    def train_batch(index, *_):
        time.sleep(1.5 * seconds * rank)
        dist.barrier()

    with closing(workers := Workers.from_world(timedelta(seconds=seconds))):
        return loop_with(workers, train_batch, batches=1)


@pytest.mark.processes
def test_a_meeting_waits_as_long_as_its_collective_would():
    assert run(2, wait_longer_than_a_sync_may, 2 * busy()) == [0, 0]


def mismatch(rank, name):
    unwrapped = dist.ProcessGroup.barrier
    hidden = lambda: unwrapped(dist.group.WORLD).wait()  # noqa: E731
    seconds = 2 * busy() if name == "a collective without a meeting" else 20 * busy()
    with closing(workers := Workers.from_world(timedelta(seconds=seconds))):
        if name == "a skipped exchange of gradients":
            loop_with(workers, skipping(workers, {3}), AllReduce())
        elif name == "a collective without a meeting":
            loop_with(workers, skipping(workers, {3}, hidden))
        elif name == "different collectives":
            loop_with(workers, skipping(workers, {}, dist.barrier if rank else lambda: all_reduce(torch.ones(1))))
        else:
            loop_with(workers, skipping(workers, {}), batches=4 + rank)


MISMATCHES = {
    "a skipped exchange of gradients": "Rank 1 has taken fewer steps .* step 4 ",
    "a collective without a meeting": "may have skipped step 4 ",
    "different collectives": "Rank 0 waits before allreduce .* after 1 optimizer steps. Rank 1 waits before barrier",
    "one collective more": "Rank 0 waits before the end of training .* after 4 optimizer steps. Rank 1 waits before",
}


@pytest.mark.processes
@pytest.mark.parametrize("name", MISMATCHES)
def test_a_remaining_mismatch_is_an_error_that_names_the_step_and_the_idiom(name):
    error, _ = run(2, mismatch, name, expect_failure=True)
    assert re.match(rf"SyncError: .*{MISMATCHES[name]}.*optimizer.zero_grad\(\) and then optimizer.step\(\)", error)


def meet_a_dead_rank(rank):
    def train_batch(index, *_):
        if (rank, index) == (1, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()

    loop_with(Workers.from_world(), train_batch)


@pytest.mark.processes
def test_a_rank_does_not_wait_until_the_timeout_for_a_dead_one():
    assert "by peer" in run(2, meet_a_dead_rank, expect_failure=True)[0]
