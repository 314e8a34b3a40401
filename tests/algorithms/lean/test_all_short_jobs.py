"""What lets a short job gain from a second worker: the threshold of noise, thin matrices, the start and the end."""

import numpy as np
import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Identity, Lean, SlowMo, Stages, Uniform
from lightning_slowmo.algorithms.lean.loop import LeanLoop
from lightning_slowmo.algorithms.lean.progress import ProgressRule, is_thin, noise_cosine
from lightning_slowmo.kernels import SWITCH
from tests.algorithms.training import normal
from tests.on_workers import simulate


def train(workers, algorithm, shape, gradient, steps, make=torch.optim.Adam):
    """Return a tensor and its engine after steps along ``gradient(rank, step)``, before the final average."""
    p = nn.Parameter(torch.zeros(shape))
    optimizer = make([p], 1e-4)
    engine = Engine(algorithm, [optimizer], workers)
    for step in range(steps):
        p.grad = torch.tensor(gradient(workers.rank, step), dtype=p.dtype)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return p.detach(), engine


@pytest.mark.core
@pytest.mark.parametrize("period", [2, 6])
@pytest.mark.parametrize("bits", [2, 3, 4, None])
def test_the_threshold_is_the_cosine_of_pure_noise(bits, period, monkeypatch):
    seen, gains = [], ProgressRule.gains

    def watching(rule, statistics, *others):
        threshold = noise_cosine(rule.period, rule.beta, rule.compressor)
        seen.append((np.mean(statistics[2] / statistics[0] / statistics[1]), threshold))
        return gains(rule, statistics, *others)

    def noise(rank, step):
        return np.random.default_rng([rank, step]).normal(size=(128, 64))

    monkeypatch.setattr(ProgressRule, "gains", watching)
    lean = Lean(period, compressor=bits and Uniform(bits, fit_range=True), fragments=1)
    simulate(2, lambda workers: train(workers, lean, (128, 64), noise, 120), largest=10**6)
    cosine, threshold = np.mean(seen[len(seen) // 2 :], 0)
    assert cosine == pytest.approx(threshold, abs=0.015)


@pytest.mark.parametrize("period", [1, 6, 500])
def test_without_quantization_it_is_the_correlation_of_sums_of_momentum(period):
    correlations = 0.9 ** abs(np.subtract.outer(range(period), range(2 * period)))
    expected = correlations[:, period:].sum() / correlations[:, :period].sum()
    assert noise_cosine(period, 0.9, Identity()) == pytest.approx(expected, abs=0.005)


@pytest.mark.parametrize(
    ("shape", "thin"),
    [
        ((8, 576), True),
        ((192, 8), True),
        ((4096, 64), True),
        ((64, 256), False),
        ((49152, 576), False),
        ((1, 576), False),
        ((8, 64, 512), False),
    ],
)
def test_adapters_are_thin_and_layers_tables_and_experts_are_not(shape, thin):
    assert is_thin(torch.empty(shape, device="meta")) == thin


@pytest.mark.parametrize("kernels", ["plain", ""])
def test_a_thin_matrix_makes_the_progress_of_ddp_within_a_short_job(kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)

    def progress(algorithm, shape):
        slope = normal(shape, 0)

        def run(workers):
            p, engine = train(workers, algorithm, shape, lambda *key: slope + 4 * normal(shape, 1, *key), 24)
            engine.finish()
            return -np.vdot(slope, p.numpy())

        return simulate(2, run, largest=10**6)[0]

    thin, square = (progress(Lean(), shape) / progress("allreduce", shape) for shape in [(8, 512), (64, 64)])
    assert square < 0.75 < 0.85 < thin < 1.05


@pytest.mark.parametrize(
    ("lean", "make", "sent"),
    [
        (Lean(), torch.optim.Adam, {2: 3, 4: 3, 6: 1, 8: 1, 10: 1, 12: 1}),
        (Lean(overlap=0), torch.optim.Adam, {2: 3, 4: 3, 6: 3, 12: 3}),
        (Lean(fragments=4), torch.optim.Adam, {2: 3, 4: 3, 6: 3, 12: 3}),
        (Lean(), torch.optim.SGD, dict.fromkeys(range(2, 13, 2), 1)),
        (Lean(Stages({0: 6, 400: 12})), torch.optim.Adam, dict.fromkeys(range(2, 13, 2), 1)),
    ],
)
def test_only_the_default_periods_start_short_and_only_under_adam(lean, make, sent, monkeypatch):
    """The values are the thirds of the model that each step sends."""
    found, average = {}, LeanLoop._average

    def watching(loop, slices, *others):
        found[loop.steps] = sum(len(p[rows]) for p, rows in slices.items()) // 128
        return average(loop, slices, *others)

    monkeypatch.setattr(LeanLoop, "_average", watching)
    simulate(2, lambda workers: train(workers, lean, (384, 64), lambda *key: normal((384, 64), *key), 12, make))
    assert found == sent


def ends(algorithm, gradient):
    """Return each worker's tensor before and after the end, and the bytes of the end."""

    def run(workers):
        p, engine = train(workers, algorithm, (256, 64), gradient, 11, torch.optim.SGD)
        local, before = p.clone(), engine.total.bytes_sent
        engine.finish()
        return local, p, engine.total.bytes_sent - before

    local, final, sent = zip(*simulate(3, run, largest=10**6), strict=True)
    assert all(torch.equal(final[0], other) for other in final)
    return torch.stack(local).mean(0), final[0], sent[0] / (4 / 3 * 256 * 64)


@pytest.mark.core
def test_lean_ends_in_eight_bits_that_clip_nothing_and_keep_unchanged_elements():
    mask = np.ones((256, 64))
    mask[128:], mask[:, 5], mask[200, 7] = 0, 0, 1  # one element is alone among zeros

    exact, final, bytes_per_element = ends(Lean(), lambda *key: mask * (1 + normal(mask.shape, *key)))
    assert bytes_per_element < 1.1
    assert not final[torch.from_numpy(mask == 0)].any()
    assert (final - exact).norm() < 0.01 * exact.norm()
    assert final[200, 7].item() == pytest.approx(exact[200, 7].item(), rel=1e-5)


@pytest.mark.parametrize("algorithm", [Lean(compressor=None), SlowMo(compressor=Uniform(3))])
def test_lean_without_a_compressor_and_the_papers_algorithms_end_exactly(algorithm):
    exact, final, _ = ends(algorithm, lambda *key: normal((256, 64), *key))
    torch.testing.assert_close(final, exact, rtol=1e-5, atol=1e-10)
