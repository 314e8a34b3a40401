"""DQ-SGD against a numpy listing, and on the quadratic problem for which its rule is derived."""

from dataclasses import replace
from statistics import fmean

import numpy as np
import pytest
import torch
from torch.nn import Parameter

from lightning_slowmo import DQSGD, QSGD, AllReduce, Engine
from lightning_slowmo.compression import seeded_generator
from lightning_slowmo.compression.base import draw_seed
from tests.algorithms.training import CHANGING, PLAIN, STEPS, Training, differ, same, train
from tests.on_workers import on_workers, simulate, taking_turns

PROBLEM = replace(CHANGING, groups=(((4, 8),), ((16,),)))
"""Three buckets of 16 elements, in one message."""

CONFIG = DQSGD(tolerance=0.05, contraction=0.6, total_steps=STEPS, min_bits=3, max_bits=7, bucket=16, seed=4)


def quantized(config, g, bits, worker, step):
    """Return QSGD's Q(g), with the random numbers that a worker draws."""
    noise = QSGD._noise(g.size, draw_seed(seeded_generator(config.seed, worker, step)), torch.device("cpu"))
    rows, u = g.reshape(-1, config.bucket), noise.numpy().reshape(-1, config.bucket) / 2**16 + 0.5
    norms = np.linalg.norm(rows, {"l2": 2, "max": np.inf}[config.norm], axis=1, keepdims=True)
    s = 2 ** (bits - 1) - 1
    return (norms / s * np.floor(s * rows / norms + u)).ravel()


def listing(config, workers):
    """Return the parameters after each step, and the bits of each."""
    xs, rows, all_bits = PROBLEM.initial(), [], []
    for t, rates in enumerate(PROBLEM.rates):
        gs = [
            np.concatenate([PROBLEM.gradient(worker, t, index, x).ravel() for index, x in enumerate(xs)])
            for worker in range(workers)
        ]
        s = np.sqrt(np.mean([g @ g for g in gs]) * config.contraction ** (STEPS - 1 - t)) / config.tolerance
        bits = int(np.clip(np.ceil(np.log2(s + 1)) + 1, config.min_bits, config.max_bits))
        mean = np.mean([quantized(config, g, bits, worker, t) for worker, g in enumerate(gs)], axis=0)
        xs = [x - rate * g.reshape(x.shape) for x, rate, g in zip(xs, rates, np.split(mean, [32]), strict=True)]
        rows.append(np.concatenate([x.ravel() for x in xs]))
        all_bits.append(bits)
    return np.stack(rows), all_bits


def bits_of_steps(run, steps=STEPS):
    """Take some steps, and return the bits of each."""
    found = []
    for _ in range(steps):
        run.step()
        found.append(run.engine.runtimes[0].metrics()["sync/bits"])
    return found


@pytest.mark.core
@taking_turns(2, 3, each=["l2", "max"])
def test_dq_sgd_is_the_listing(workers, case):
    config = replace(CONFIG, norm=case)
    rows, bits = listing(config, workers.size)
    same(train(workers, config, PROBLEM), rows)
    assert bits_of_steps(Training(workers, config, PROBLEM)) == bits
    assert set(bits) == {3, 4, 5, 6, 7}


@taking_turns(3)
def test_the_payload_is_that_of_the_bits(workers):
    bits = bits_of_steps(Training(workers, CONFIG, PROBLEM))
    assert workers.payload == (workers.size - 1) * sum(48 * each // 8 + 3 * 8 for each in bits)


@on_workers(2)
def test_workers_with_other_gradients_and_other_ends_take_the_same_bits(workers):
    problem = replace(PROBLEM, scale=(1.0, 30.0)[workers.rank])
    run = Training(workers, replace(CONFIG, total_steps=None, tolerance=1.0), problem)
    run.engine._set_steps_left((6, 12)[workers.rank])
    bits = bits_of_steps(run, 6)
    assert len(set(bits)) > 1
    assert workers.gather_objects((bits, run.values().tolist())) == 2 * [(bits, run.values().tolist())]


@taking_turns(2)
def test_the_scale_of_a_gradient_scaler_does_not_change_the_bits(workers):
    def bits(gradient, loss_scale):
        p = Parameter(torch.zeros(1))
        engine = Engine(replace(CONFIG, total_steps=1), [PLAIN([p])], workers)
        p.grad = torch.tensor([gradient])
        engine.after_backward(loss_scale)
        return engine.runtimes[0].metrics()["sync/bits"]

    assert bits(0.25, 1.0) == bits(256.0, 1024.0) < bits(256.0, 1.0)


@taking_turns(2, each=[torch.inf, torch.nan])
def test_a_gradient_that_is_not_finite_reaches_all_workers(workers, case):
    p = Parameter(torch.zeros(3))
    runtime = CONFIG.bind(PLAIN([p]), workers)
    p.grad = torch.tensor([case if workers.rank else 1.0, 1.0, 2.0])
    runtime.after_backward()
    assert p.grad.isfinite().tolist() == [False, True, True]


@taking_turns(2)
def test_weights_count_as_in_an_all_reduce(workers):
    def trajectory(algorithm, **options):
        return Training(workers, algorithm, PROBLEM, **options).trajectory()

    precise, unweighted = replace(CONFIG, min_bits=16, max_bits=16), trajectory(AllReduce())
    weighted = trajectory(precise, weight=1 + 3 * workers.rank)
    same(weighted, trajectory(AllReduce(), weight=1 + 3 * workers.rank), tolerance=2**-13)
    differ(weighted, unweighted)


def test_a_run_of_unknown_length_is_warned_and_takes_the_bits_of_last_steps():
    with pytest.warns(UserWarning, match="DQSGD does not know when this run ends.*give total_steps"):
        found, _ = simulate(2, lambda workers: train(workers, replace(CONFIG, total_steps=None), PROBLEM))
    same(found, listing(replace(CONFIG, contraction=1.0), 2)[0])


@pytest.mark.parametrize(
    "wrong",
    [{"tolerance": 0}, {"contraction": 1.1}, {"total_steps": 0}, {"min_bits": 1}, {"max_bits": 2}, {"norm": "l1"}],
    ids=str,
)
def test_an_argument_out_of_its_range_is_named(wrong):
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))} must be"):
        replace(CONFIG, **wrong)


def on_a_quadratic(seed, **settings):
    """Return the mean bits and the final loss of eight workers with noisy gradients of 256 elements."""
    steps, rate, curvature = 400, 0.03, torch.linspace(0.3, 1, 256, dtype=torch.float64)
    config = DQSGD(contraction=(1 - rate * 0.3) ** 2, total_steps=steps, bucket=256, norm="l2", seed=seed, **settings)

    def work(workers):
        x, generator, bits = Parameter(torch.ones_like(curvature)), torch.Generator(), []
        generator.manual_seed(8 * seed + workers.rank)
        optimizer = torch.optim.SGD([x], rate)
        engine = Engine(config, [optimizer], workers)
        for _ in range(steps):
            x.grad = curvature * x.detach() + 0.3 * torch.randn(256, dtype=torch.float64, generator=generator)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
            bits.append(engine.runtimes[0].metrics()["sync/bits"])
        return fmean(bits), float(curvature @ x.detach().square()) / 2

    return simulate(8, work)[0]


@pytest.mark.slow
def test_at_most_four_bits_reach_the_loss_of_five_fixed_bits():
    """Both runs have the same noise in their gradients."""
    bits, loss = on_a_quadratic(seed=0, tolerance=0.25, max_bits=16)
    _, fixed = on_a_quadratic(seed=0, min_bits=5, max_bits=5)
    assert bits <= 4
    assert loss <= fixed
