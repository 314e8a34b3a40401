"""With more than eight workers, SGD takes shorter local steps and a longer outer step."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from lightning_slowmo import Engine, Lean
from tests.on_workers import simulate

PERIOD = 6
EXACT = Lean(PERIOD, compressor=None, overlap=0)


def descend(size, lean, gradient, steps=PERIOD, make=lambda p: torch.optim.SGD(p, 1.0)):
    """Train a vector from 0 along ``gradient(rank, vector)``, and return the first worker's."""

    def train(workers):
        p = torch.nn.Parameter(torch.zeros(20, dtype=torch.float64))
        optimizer = make([p])
        engine = Engine(lean, [optimizer], workers)
        for _ in range(steps):
            p.grad = torch.tensor(gradient(workers.rank, p.detach().numpy()))
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return p.detach().numpy()

    return simulate(size, train)[0]


def gradients(size, noise):
    return 1 + noise * np.random.default_rng(0).normal(size=(size, 20))


@pytest.mark.parametrize(
    ("size", "noise", "scale"), [(8, 5, 1 / 2), (9, 5, 1 / 3), (16, 0.5, 1 / 4), (16, 5, 1 / 4), (70, 5, 1 / 8)]
)
def test_the_first_outer_step_matches_the_numpy_reference(size, noise, scale):
    g = gradients(size, noise)
    gain = min(np.sqrt(0.5 / scale), np.linalg.norm(g, axis=1).mean() / np.linalg.norm(g.mean(0)))
    assert descend(size, EXACT, lambda rank, _: g[rank]) == pytest.approx(-PERIOD * scale * gain * g.mean(0), abs=1e-10)


def test_a_steady_descent_takes_the_step_of_ddp_and_no_more():
    g = gradients(9, 5)
    before, after = (descend(9, EXACT, lambda rank, _: g[rank], syncs * PERIOD) for syncs in (2, 3))
    assert before - after == pytest.approx(PERIOD * g.mean(0), abs=1e-10)


@pytest.mark.parametrize(
    ("arguments", "factor"), [({"sgd_lr_scale": 0.2}, 0.2), ({"outer_lr": 1.5}, 0.75), ({"match_progress": False}, 0.5)]
)
def test_explicit_arguments_turn_the_rule_off(arguments, factor):
    g = gradients(9, 5)
    found = descend(9, replace(EXACT, **arguments), lambda rank, _: g[rank])
    assert found == pytest.approx(-PERIOD * factor * g.mean(0), abs=1e-10)


def test_adam_takes_no_longer_outer_step():
    g = gradients(9, 5)
    found = descend(9, EXACT, lambda rank, _: g[rank], make=lambda p: torch.optim.Adam(p, 1.0, eps=0.0))
    assert found == pytest.approx(-PERIOD * np.sign(g).mean(0), abs=1e-10)


def test_a_quadratic_converges_on_which_a_constant_outer_rate_diverges():
    minima = gradients(16, 0.01)

    def error(lean):
        found = descend(16, lean, lambda rank, x: x - minima[rank], 96, lambda p: torch.optim.SGD(p, 0.6, 0.95))
        return abs(found - 1).max()

    assert error(Lean()) < 0.5
    assert error(Lean(sgd_lr_scale=0.25, outer_lr=2**0.5)) > 2
