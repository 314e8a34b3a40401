"""Every kind of loop syncs if it trains without an optimizer's step, and no other loop does."""

from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import pytest
import torch
from lightning.fabric import Fabric
from torch import nn

from lightning_slowmo import AllReduce, Engine, SimulatedStrategy, SlowMo, SlowMoCallback, local_steps
from lightning_slowmo.engine.monitors.step_monitor import StepMonitor
from tests.engine.small_loop import equal
from tests.harness import run_trainers
from tests.on_workers import on_workers, simulate
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import Regression, data, trainer

BATCHES, ALGORITHM = 48, SlowMo(sync_every=4)


def batches(rank, count=BATCHES):
    return data(rank, examples=4 * count)


def loss_of(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


@torch.no_grad()
def update_by_hand(model):
    for p in model.parameters():
        p -= 0.02 * p.grad
    model.zero_grad()


def syncs_of(loop, build=lambda: Regression().net, size=2):
    """Run ``loop(model, optimizer, rank)`` with local steps, and return the number of syncs before its end."""

    def train(workers):
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        with local_steps(model, optimizer, ALGORITHM, workers) as steps:
            loop(model, optimizer, workers.rank)
            return steps.report.count

    return simulate(size, train)[0]


# Loops that train by hand ---------------------------------------------------------------------------------------------


def by_hand(model, optimizer, rank):
    for batch in batches(rank):
        loss_of(model, batch).backward()
        update_by_hand(model)


def in_evaluation_mode(model, optimizer, rank):
    by_hand(model.eval(), optimizer, rank)


def without_calling_the_model(model, optimizer, rank):
    by_hand(nn.Sequential(*model), optimizer, rank)


def with_accumulation(model, optimizer, rank):
    for index, batch in enumerate(batches(rank, 300), 1):
        (loss_of(model, batch) / 16).backward()
        if index % 16 == 0:
            update_by_hand(model)


@torch.no_grad()
def without_gradients(model, optimizer, rank):
    generator = torch.Generator().manual_seed(rank)
    for batch in batches(rank, 200):
        loss_of(model, batch)
        for p in model.parameters():
            p += 0.01 * torch.randn(p.shape, generator=generator)


@pytest.mark.parametrize(
    "loop",
    [
        by_hand,
        in_evaluation_mode,
        with_accumulation,
        without_gradients,
    ],
)
def test_a_plain_loop_that_trains_by_hand_syncs(loop):
    assert syncs_of(loop) >= 2


@on_workers(2)
def test_a_loop_that_never_calls_the_model_syncs_in_its_backward_passes(workers):
    model = Regression().net
    with local_steps(model, torch.optim.SGD(model.parameters()), ALGORITHM, workers) as steps:
        without_calling_the_model(model, None, workers.rank)
        assert steps.report.count >= 6


def test_simulated_workers_refuse_such_a_loop():
    with pytest.raises(RuntimeError, match="simulated workers cannot sync within a backward pass"):
        syncs_of(without_calling_the_model)


def test_each_update_counts_once_however_many_passes_it_has():
    def accumulating_four(updates, model, optimizer, rank):
        for index, batch in enumerate(batches(rank, 4 * updates), 1):
            (loss_of(model, batch) / 4).backward()
            if index % 4 == 0:
                update_by_hand(model)

    short, long = (syncs_of(partial(accumulating_four, updates)) for updates in (32, 44))
    assert long - short == 3


def test_an_algorithm_that_has_missed_the_gradients_averages_the_weights():
    def train(workers):
        model = Regression().net
        with local_steps(model, torch.optim.SGD(model.parameters()), AllReduce(), workers) as steps:
            by_hand(model, None, workers.rank)
            steps.engine.before_batch()
            assert equal(workers, model[0].weight)

    simulate(2, train)


def test_updates_by_hand_that_an_empty_step_follows_count_once():
    def with_empty_steps(model, optimizer, rank):
        for batch in batches(rank):
            loss_of(model, batch).backward()
            update_by_hand(model)
            optimizer.step()

    assert syncs_of(with_empty_steps) == BATCHES // 4


def test_the_parameters_of_one_idle_optimizer_of_two_are_synced():
    def train(workers):
        model = Regression().net
        optimizers = torch.optim.SGD(model[0].parameters(), 0.02), torch.optim.Adam(model[2].parameters())
        with local_steps(model, optimizers, ALGORITHM, workers) as steps:
            for batch in batches(workers.rank):
                loss_of(model, batch).backward()
                update_by_hand(model[2])
                optimizers[0].step()
                model.zero_grad()
        return [runtime.syncs for runtime in steps.engine.runtimes]

    stepped, idle = simulate(2, train)[0]
    assert stepped == BATCHES // 4
    assert idle >= 6


@pytest.mark.parametrize("calls_after_backward", [False, True])
def test_a_loop_that_omits_the_engines_after_step_syncs(calls_after_backward):
    def train(workers):
        model = Regression().net
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        engine = Engine(ALGORITHM, [optimizer], workers, model)
        for batch in batches(workers.rank):
            loss_of(model, batch).backward()
            if calls_after_backward:
                engine.after_backward()
                update_by_hand(model)
            else:
                optimizer.step()
                optimizer.zero_grad()
        return engine.total.count

    assert simulate(2, train)[0] >= 6


class ByHand(Regression):
    automatic_optimization = False

    def training_step(self, batch, _):
        self.manual_backward(self.loss(batch))
        update_by_hand(self)


class WithoutOptimizer(ByHand):
    def configure_optimizers(self):
        return None


@pytest.mark.parametrize("kind", [ByHand, WithoutOptimizer])
def test_the_trainer_syncs(kind):
    trainer(1, strategy := SimulatedStrategy(ALGORITHM, 2)).fit(kind(), batches(0))
    assert strategy.report.count >= 6


def train_by_hand_with_fabric(rank):
    fabric = Fabric(accelerator="cpu", devices=2, strategy="slowmo")
    fabric.launch()
    model, _ = fabric.setup(net := Regression().net, torch.optim.SGD(net.parameters()))
    for batch in batches(rank):
        fabric.backward(loss_of(model, batch))
        update_by_hand(model)
    fabric.strategy.finish()
    return fabric.strategy.report.count


@pytest.mark.processes
def test_fabric_syncs():
    assert run_trainers(2, train_by_hand_with_fabric) == [2, 2]


def train_by_hand_with_transformers(rank, folder):
    fitting = trainer_of(model := Network(), folder, callback := SlowMoCallback(ALGORITHM), max_steps=BATCHES)
    fitting.create_optimizer()
    fitting.optimizer.step = (lambda *_: update_by_hand(model)).__get__(fitting.optimizer)  # as a fused update does
    fitting.train()
    return callback.report.count


@pytest.mark.processes
@needs_transformers
def test_the_trainer_of_transformers_syncs(tmp_path):
    assert min(run_trainers(2, train_by_hand_with_transformers, tmp_path)) >= 6


# Loops that change the weights between steps, and do not train by it --------------------------------------------------

MANY = 150
"""The batches whose gradients are accumulated before the first step."""


@contextmanager
def perturbed(model, direction, restores_exactly=True):
    moves = [(p.data, p.data.clone(), direction(p)) for p in model.parameters()]
    for p, _, move in moves:
        p += move
    yield
    for p, before, move in moves:
        p.copy_(before if restores_exactly else p - move)


def accumulating(model, optimizer, rank):
    for batch in batches(rank, MANY):
        loss_of(model, batch).backward()


def with_weight_noise(model, optimizer, rank):
    for batch in batches(rank, MANY):
        with perturbed(model, lambda p: 0.1 * torch.randn_like(p)):
            loss_of(model, batch).backward()


def with_adversarial_weights(model, optimizer, rank):
    for batch in batches(rank, MANY):
        loss_of(model, batch).backward()
        with perturbed(model, lambda p: 0.1 * p.grad / p.grad.norm()):
            loss_of(model, batch).backward()


def with_three_ascent_steps(model, optimizer, rank):
    for batch in batches(rank, MANY):
        with ExitStack() as ascent:
            for _ in range(3):
                loss_of(model, batch).backward()
                ascent.enter_context(perturbed(model, lambda p: 0.1 * p.grad / p.grad.norm()))
            loss_of(model, batch).backward()


def with_rounding_errors(model, optimizer, rank):
    for batch in batches(rank, MANY):
        with perturbed(model, torch.randn_like, restores_exactly=False):
            pass
        loss_of(model, batch).backward()


def with_one_moving_average(model, optimizer, rank):
    for batch in batches(rank, MANY):
        model[0].bias.data.lerp_(torch.ones(4), 0.01)
        loss_of(model, batch).backward()


def loading_once(model, optimizer, rank):
    for index, batch in enumerate(batches(rank, MANY)):
        if index == 12:
            model.load_state_dict(Regression(seed=2).net.state_dict())
        loss_of(model, batch).backward()


@torch.no_grad()
def evaluating_a_line_of_models(model, optimizer, rank):
    for batch in batches(rank, MANY):
        torch._foreach_mul_([*model.parameters()], 0.99)
        loss_of(model.eval(), batch)


@pytest.mark.parametrize(
    "loop",
    [
        accumulating,
        with_weight_noise,
        with_adversarial_weights,
        with_three_ascent_steps,
        with_rounding_errors,
        with_one_moving_average,
        loading_once,
        evaluating_a_line_of_models,
    ],
)
def test_a_long_wait_for_the_first_step_is_no_reason_to_sync(loop):
    torch.manual_seed(0)
    assert not syncs_of(loop)


def test_a_table_that_renormalizes_its_rows_is_no_reason_to_sync():
    def look_up(model, optimizer, rank):
        for rows in torch.arange(4 * MANY).split(4):
            model(rows).sum().backward()

    assert not syncs_of(look_up, lambda: nn.Embedding(4 * MANY, 8, max_norm=1.0))


def test_the_passes_within_a_step_of_lbfgs_are_no_updates_by_hand():
    def train(workers):
        model, batch = Regression().net, next(iter(batches(workers.rank)))
        optimizer = torch.optim.LBFGS(model.parameters(), lr=0.01, max_iter=40)

        def closure():
            optimizer.zero_grad()
            (loss := loss_of(model, batch)).backward()
            return loss

        with local_steps(model, optimizer, ALGORITHM, workers) as steps:
            optimizer.step(closure)
        return steps.engine.replica.steps

    assert simulate(2, train) == [1, 1]


def test_a_single_worker_does_not_sync():
    assert not syncs_of(by_hand, size=1)


def test_the_weights_are_sampled_only_before_the_first_step_and_backward_passes_lose_their_hook():
    def train(model, optimizer, rank):
        for index, batch in enumerate(batches(rank), 1):
            loss_of(model, batch).backward()
            assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
            if index % 12 == 0:
                optimizer.step()
                counts.append(looks.call_count)

    counts = []
    with patch.object(StepMonitor, "_was_updated", autospec=True, side_effect=StepMonitor._was_updated) as looks:
        syncs_of(train)
    assert set(counts[2:]) == {18}  # on each worker, from the fourth of twelve passes to the step
