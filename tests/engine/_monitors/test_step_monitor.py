"""Every kind of loop is warned once if it changes the weights without a counted step, and no other loop is."""

import warnings
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pytest
import torch
from lightning.fabric import Fabric
from torch import nn

from lightning_slowmo import Engine, SimulatedStrategy, SlowMo, SlowMoCallback, local_steps
from lightning_slowmo.engine._monitors.step_monitor import StepMonitor
from tests.harness import run_trainers
from tests.loops.outcomes import UNCOUNTED_STEPS
from tests.on_workers import simulate
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import Regression, data, trainer

BATCHES, ALGORITHM = 48, SlowMo(sync_every=4)


@contextmanager
def collecting(messages, start=UNCOUNTED_STEPS):
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: messages.extend([str(message)] * str(message).startswith(start))
        yield messages


def batches(rank, count=BATCHES):
    return data(rank, examples=4 * count)


def loss_of(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


@torch.no_grad()
def update_by_hand(model):
    for p in model.parameters():
        p -= 0.02 * p.grad
    model.zero_grad()


def warnings_of(loop, build=lambda: Regression().net, size=2, start=UNCOUNTED_STEPS):
    """Run ``loop(model, optimizer, rank)`` with local steps, and return the warnings from before its end."""
    messages = []

    def train(workers):
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        with local_steps(model, optimizer, ALGORITHM, workers):
            loop(model, optimizer, workers.rank)
            return [*messages]

    with collecting(messages, start):
        return simulate(size, train)[0]


# Loops that train alone -----------------------------------------------------------------------------------------------


def by_hand(model, optimizer, rank):
    for batch in batches(rank):
        loss_of(model, batch).backward()
        update_by_hand(model)


def in_evaluation_mode(model, optimizer, rank):
    by_hand(model.eval(), optimizer, rank)


def without_calling_the_model(model, optimizer, rank):
    by_hand(nn.Sequential(*model), optimizer, rank)


def with_a_later_optimizer(model, optimizer, rank):
    for each in (optimizer, torch.optim.Adam(model.parameters())):
        for batch in batches(rank):
            loss_of(model, batch).backward()
            each.step()
            each.zero_grad()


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
        without_calling_the_model,
        with_a_later_optimizer,
        with_accumulation,
        without_gradients,
    ],
)
def test_a_plain_loop_that_trains_alone_is_warned_once_during_training(loop):
    (message,) = warnings_of(loop)
    assert "no step of SGD has been counted" in message


def test_the_remedy_for_updates_by_hand_lets_the_workers_sync_without_any_warning():
    def remedied(model, optimizer, rank):
        for batch in batches(rank):
            loss_of(model, batch).backward()
            update_by_hand(model)
            optimizer.zero_grad()
            optimizer.step()
        weights.append(model[0].weight.tolist())

    weights = []
    assert not warnings_of(remedied, start="")
    assert weights[0] == weights[1]


def test_one_uncounted_optimizer_of_two_is_named():
    def train(workers):
        model = Regression().net
        optimizers = torch.optim.SGD(model[0].parameters(), 0.02), torch.optim.Adam(model[2].parameters())
        with local_steps(model, optimizers, ALGORITHM, workers):
            for batch in batches(workers.rank):
                loss_of(model, batch).backward()
                update_by_hand(model[2])
                optimizers[0].step()
                model.zero_grad()

    with collecting([]) as messages:
        simulate(2, train)
    assert ["no step of Adam" in message for message in messages] == [True]


@pytest.mark.parametrize("calls_after_backward", [False, True])
def test_a_loop_that_omits_the_engines_after_step_is_warned(calls_after_backward):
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

    with collecting([]) as messages:
        simulate(2, train)
    assert len(messages) == 1


class ByHand(Regression):
    automatic_optimization = False

    def training_step(self, batch, _):
        self.manual_backward(self.loss(batch))
        update_by_hand(self)


class WithoutOptimizer(ByHand):
    def configure_optimizers(self):
        return None


@pytest.mark.parametrize("kind", [ByHand, WithoutOptimizer])
def test_the_trainer_warns_once(kind):
    with collecting([]) as messages:
        trainer(1, SimulatedStrategy(ALGORITHM, 2)).fit(kind(), batches(0))
    assert len(messages) == 1


def train_by_hand_with_fabric(rank):
    fabric = Fabric(accelerator="cpu", devices=2, strategy="slowmo")
    fabric.launch()
    model, _ = fabric.setup(net := Regression().net, torch.optim.SGD(net.parameters()))
    with collecting([]) as messages:
        for batch in batches(rank):
            fabric.backward(loss_of(model, batch))
            update_by_hand(model)
    fabric.strategy.finish()
    return len(messages)


@pytest.mark.processes
def test_fabric_warns_once():
    assert run_trainers(2, train_by_hand_with_fabric) == [1, 0]


def train_by_hand_with_transformers(rank, folder):
    fitting = trainer_of(model := Network(), folder, SlowMoCallback(ALGORITHM), max_steps=BATCHES)
    fitting.create_optimizer()
    fitting.optimizer.step = (lambda *_: update_by_hand(model)).__get__(fitting.optimizer)  # as a fused update does
    with collecting([]) as messages:
        fitting.train()
    return len(messages)


@pytest.mark.processes
@needs_transformers
def test_the_trainer_of_transformers_warns_once(tmp_path):
    assert run_trainers(2, train_by_hand_with_transformers, tmp_path) == [1, 0]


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
def test_a_long_wait_for_the_first_step_is_no_reason_to_warn(loop):
    torch.manual_seed(0)
    assert not warnings_of(loop)


def test_a_table_that_renormalizes_its_rows_is_no_reason_to_warn():
    def look_up(model, optimizer, rank):
        for rows in torch.arange(4 * MANY).split(4):
            model(rows).sum().backward()

    assert not warnings_of(look_up, lambda: nn.Embedding(4 * MANY, 8, max_norm=1.0))


def test_a_single_worker_is_not_warned():
    assert not warnings_of(by_hand, size=1)


def test_the_weights_are_sampled_only_before_the_first_step_and_backward_passes_lose_their_hook():
    def train(model, optimizer, rank):
        for index, batch in enumerate(batches(rank), 1):
            loss_of(model, batch).backward()
            assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
            if index % 12 == 0:
                optimizer.step()
                counts.append(looks.call_count)

    counts = []
    with patch.object(StepMonitor, "_trains_alone", autospec=True, side_effect=StepMonitor._trains_alone) as looks:
        warnings_of(train)
    assert set(counts) == {10}  # from the fourth of twelve passes to the step
