"""``AllReduce`` with a compressor, against a numpy listing."""

from dataclasses import replace
from math import ceil

import lightning as L
import numpy as np
import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision
from torch.nn import Parameter

from lightning_slowmo import AllReduce, Engine, SlowMo, SlowMoStrategy, local_steps
from lightning_slowmo.commands.plan_configuration import most_like, plan_of
from lightning_slowmo.compression import QSGD, Cast, RandomK, Sign, TopK, seeded_generator
from lightning_slowmo.compression.base import draw_seed
from tests.algorithms.training import (
    CHANGING,
    MOMENTUM,
    PLAIN,
    STEPS,
    Training,
    assert_resumes_bit_exactly,
    differ,
    same,
    train,
)
from tests.harness import run_trainers
from tests.on_workers import on_workers, simulate, taking_turns
from tests.strategies.models import Regression, data, numbers, trainer

PROBLEM = replace(CHANGING, groups=(((4, 8),), ((16,),)))

COMPRESSORS = {"top-k": TopK(0.2), "signs": Sign(), "qsgd": QSGD(3, bucket=16, norm="max")}


def top_k(tensors, worker, step):
    return [np.where(abs(x) >= np.sort(abs(x))[-ceil(0.2 * x.size)], x, 0) for x in tensors]


def signs(tensors, worker, step):
    return [abs(x).mean() * np.where(x >= 0, 1, -1) for x in tensors]


def qsgd(tensors, worker, step):
    """Round to three levels of each sign, with the random numbers that a worker draws."""
    rows = np.concatenate(tensors).reshape(-1, 16)
    noise = QSGD._noise(rows.size, draw_seed(seeded_generator(0, worker, step)), torch.device("cpu"))
    u, norms = noise.numpy().reshape(-1, 16) / 2**16 + 0.5, abs(rows).max(1, keepdims=True)
    return np.split((norms / 3 * np.floor(3 * rows / norms + u)).ravel(), [32])


def listing(name, error_feedback, workers, adam=False):
    """Return the parameters after each step of SGD or Adam along mean_i C(g_i + e_i)."""
    compress = {"top-k": top_k, "signs": signs, "qsgd": qsgd}[name]
    x = np.concatenate([each.ravel() for each in PROBLEM.initial()])
    e, m, v, rows = np.zeros((workers, x.size)), 0, 0, []
    for t, rates in enumerate(PROBLEM.rates):
        tensors = x[:32].reshape(4, 8), x[32:]
        q = np.empty_like(e)
        for i in range(workers):
            p = np.concatenate([PROBLEM.gradient(i, t, *each).ravel() for each in enumerate(tensors)]) + e[i]
            q[i] = np.concatenate(compress(np.split(p, [32]), i, t))
            e[i] = p - q[i] if error_feedback else 0
        g = q.mean(0)
        if adam:
            m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
            g = m / (1 - 0.9 ** (t + 1)) / (np.sqrt(v / (1 - 0.999 ** (t + 1))) + 1e-8)
        x = x - np.repeat(rates, [32, 16]) * g
        rows.append(x)
    return np.stack(rows)


@pytest.mark.core
@taking_turns(1, 3, each=list(COMPRESSORS))
def test_a_biased_compressor_has_error_feedback_unless_told_otherwise(workers, case):
    usual = case != "qsgd"
    expected, other = (listing(case, each, workers.size) for each in (usual, not usual))
    same(train(workers, AllReduce(COMPRESSORS[case]), PROBLEM), expected)
    same(train(workers, AllReduce(COMPRESSORS[case], error_feedback=not usual), PROBLEM), other)
    differ(expected, other)


@on_workers(2, each=list(COMPRESSORS))
def test_processes_follow_the_listing_under_adam_and_count_their_bytes(workers, case):
    before = workers.payload
    found = train(workers, AllReduce(COMPRESSORS[case]), PROBLEM, torch.optim.Adam)
    same(found, listing(case, case != "qsgd", 2, adam=True))
    assert workers.payload - before == STEPS * COMPRESSORS[case].payload_bytes([32, 16], torch.float64)


@taking_turns(3, each=[AllReduce(TopK(0.2)), AllReduce(RandomK(0.3)), SlowMo(AllReduce(Sign()), 4)])
def test_a_resume_is_exact(workers, case):
    assert_resumes_bit_exactly(lambda: Training(workers, case, CHANGING, MOMENTUM), at=10)


@taking_turns(2)
def test_weights_count_as_in_an_exact_all_reduce(workers):
    def trajectory(algorithm):
        return Training(workers, algorithm, PROBLEM, weight=1 + 3 * workers.rank).trajectory()

    same(trajectory(AllReduce(TopK(1.0))), trajectory(AllReduce()))


def vector(*values):
    return torch.tensor(values, dtype=torch.float64)


def engine_of(workers, compressor):
    p = Parameter(vector(0, 0, 0))
    return p, Engine(AllReduce(compressor), [torch.optim.SGD([p], 1.0)], workers)


def take_step(engine):
    engine.replica.optimizers[0].step()
    engine.after_step()
    engine.replica.optimizers[0].zero_grad()


@taking_turns(2)
def test_passes_that_accumulate_lose_nothing(workers):
    """Under manual optimization, every backward pass is followed by an exchange."""
    p, engine = engine_of(workers, TopK(k=1))
    gradients = [vector(1, 2, 3).roll(shift) * (1 + workers.rank) for shift in range(6)]
    for index, g in enumerate(gradients):
        (p @ g).backward()
        engine.exchange_gradients()
        if index % 2:
            take_step(engine)
    unapplied = sum(gradients) - engine.runtimes[0].state[p]["error"]
    same(-p.detach(), np.mean(workers.gather_objects(unapplied.tolist()), 0))


@taking_turns(2, each=[True, False])
def test_gradients_that_are_zeroed_before_the_step_leave_no_trace(workers, case):
    """A generator's loss gives the discriminator such gradients."""

    def final(has_other_loss):
        p, engine = engine_of(workers, TopK(k=1))
        for _ in range(4):
            if has_other_loss:
                (p @ vector(7, 9, 8)).backward()
                engine.exchange_gradients()
                engine.replica.optimizers[0].zero_grad(set_to_none=case)
            (p @ vector(1, 2.5, 3 + workers.rank)).backward()
            engine.exchange_gradients()
            take_step(engine)
        return p.tolist()

    assert final(has_other_loss=True) == final(has_other_loss=False)


@taking_turns(2)
def test_a_message_that_overflows_leaves_no_trace(workers):
    p, engine = engine_of(workers, Cast("fp16"))
    p.grad = vector(0.1, 0.2, 1e6 * workers.rank)
    engine.after_backward()
    assert not p.grad.isfinite().all()
    p.grad = None  # as a scaler skips the step
    take_step(engine)
    assert not engine.runtimes[0].state[p]["error"].any()


def test_a_plain_loops_skipped_step_leaves_no_trace():
    def work(workers, steps):
        model = torch.nn.Linear(3, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer, scaler = PLAIN(model.parameters()), torch.amp.GradScaler("cpu")
        with local_steps(model, optimizer, AllReduce(TopK(k=1)), workers):
            for factor in steps:
                scaler.scale(model(torch.tensor([1, 2.5, 3]) * factor**workers.rank).sum()).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        return model.weight.tolist()

    assert simulate(2, lambda each: work(each, [2, torch.inf, 3, 1])) == simulate(2, lambda each: work(each, [2, 3, 1]))


class Overflowing(Regression):
    """Notes the residuals after each step. One worker's fourth loss overflows."""

    def on_train_start(self):
        self.residuals = []

    def training_step(self, batch, index):
        return self.loss(batch) * (torch.inf if (self.global_rank, self.global_step) == (1, 3) else 1)

    def on_train_batch_end(self, *_):
        state = self.trainer.strategy.engine.runtimes[0].state
        self.residuals.append([state[p]["error"].flatten().tolist() for p in self.parameters()])


class Unscaled(MixedPrecision):
    """Has a gradient scaler, but computes in the model's own precision."""

    def autocast_context_manager(self):
        return torch.autocast("cpu", enabled=False)


def fits(rank, folder):
    def fit(scale, path=None, **options):
        scaler = torch.amp.GradScaler("cpu", init_scale=scale, growth_interval=2)
        strategy, module = SlowMoStrategy(AllReduce(TopK(0.2))), Overflowing(adam=True)
        plugins = [Unscaled("16-mixed", "cpu", scaler)]
        trainer(2, strategy, plugins=plugins, **options).fit(module, data(rank), ckpt_path=path)
        return numbers(module), module.residuals

    class Save(L.Callback):
        def on_train_epoch_end(self, trainer, _):
            if not trainer.current_epoch:
                trainer.save_checkpoint(f"{folder}/saved.ckpt")

    return fit(2.0**10, callbacks=[Save()]), fit(1.0), fit(1.0, f"{folder}/saved.ckpt")


@pytest.mark.processes
def test_a_trainer_resumes_exactly_and_its_residuals_know_nothing_of_the_scaler(tmp_path):
    for (weights, residuals), with_other_scale, (resumed, _) in run_trainers(2, fits, str(tmp_path)):
        assert residuals[1] != residuals[2] == residuals[3] != residuals[4]
        assert (weights, residuals) == with_other_scale
        assert weights == resumed


class Manual(Regression):
    def __init__(self, passes):
        super().__init__()
        self.automatic_optimization, self.passes = False, passes

    def training_step(self, batch, index):
        self.optimizers().zero_grad(set_to_none=False)
        for _ in range(self.passes):
            self.manual_backward(self.loss(batch))
        self.optimizers().step()


def fit_in_pairs(rank):
    def fit(passes):
        strategy = SlowMoStrategy(AllReduce(TopK(0.2)), processes_per_worker=2)
        trainer(4, strategy, max_steps=2).fit(Manual(passes), data(rank))

    fit(passes=1)
    with pytest.raises(RuntimeError, match="error feedback needs one backward pass per step"):
        fit(passes=2)


@pytest.mark.processes
def test_a_worker_of_several_processes_refuses_a_second_pass_instead_of_losing_its_residual():
    run_trainers(4, fit_in_pairs)


def test_the_planner_counts_an_all_gather():
    algorithm = AllReduce(Sign())
    plan = plan_of(algorithm, params=1e6, step=0.1, workers=17, bandwidth=1e8, latency=0.01)
    assert plan["sent"] == pytest.approx(16 * 1e6 / 8, rel=0.01)
    assert plan["step"] == pytest.approx(0.1 + 0.01 + 8 * plan["sent"] / 1e8)
    assert (plan["kept"], most_like(algorithm)) == (1, "dq_sgd")


@pytest.mark.parametrize("wrong", [{"compressor": "top_k"}, {"error_feedback": "no"}], ids=str)
def test_a_wrong_argument_is_named(wrong):
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))} must be"):
        AllReduce(**wrong)
