"""The quantized all-reduce on simulated workers, against its numpy reference."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from lightning_slowmo import Engine, Quantized, Workers, together
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from tests.algorithms.quantized_reference import ErrorFeedback, averaged_model, averaged_with_feedback, whole_groups

pytestmark = pytest.mark.core

SHAPES = (16, 24), (300,), (5, 3, 3, 7), (1, 200, 1), (4, 4), (), (64, 20)
"""Whole groups, a vector, groups with a rest, a vector with further dimensions, and tensors without a whole group."""


def gradients_of(rank, step, dtype=torch.float32):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randn(shape, generator=generator, dtype=dtype) * 10**index for index, shape in enumerate(SHAPES)]


def exchanged(size, config, steps=2, gradients=gradients_of):
    """Return each worker's gradients after each step's all-reduce, and its payload."""

    def train(workers):
        parameters = [torch.nn.Parameter(torch.zeros_like(g)) for g in gradients(0, 0)]
        optimizer, results = torch.optim.SGD(parameters, 0.1), []
        engine = Engine(config, [optimizer], workers)
        for step in range(steps):
            for p, gradient in zip(parameters, gradients(workers.rank, step), strict=True):
                p.grad = gradient
            engine.after_backward()
            results.append([None if p.grad is None else p.grad.numpy().copy() for p in parameters])
            optimizer.step()
            engine.after_step()
        return results, workers.payload

    return zip(*together(Workers.simulated(size), train), strict=True)


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize(
    ("size", "bits", "dtype"),
    [(2, 4, torch.float32), (3, 8, torch.float32), (20, 4, torch.float32), (2, 4, torch.float64)],
)
def test_every_worker_gets_the_bits_of_the_reference(size, bits, dtype, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)
    results, _ = exchanged(size, Quantized(bits, seed=3), gradients=lambda *at: gradients_of(*at, dtype))
    for step in range(2):
        given = [[g.numpy() for g in gradients_of(rank, step, dtype)] for rank in range(size)]
        expected = averaged_model(given, step * 2**20, bits=bits, seed=3)
        assert all(all(map(np.array_equal, of_worker[step], expected, strict=True)) for of_worker in results)


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize(
    ("size", "bits", "dtype"), [(2, 4, torch.float32), (5, 8, torch.float32), (2, 4, torch.float64)]
)
def test_with_error_feedback_every_worker_gets_the_bits_of_the_reference(size, bits, dtype, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)

    def gradients(rank, step):  # with a spike, whose residual is partly clamped and dropped, and with zeros
        return [g * (1, 1, 30, 1, g > 0, 1, 0, 1)[step] for g in gradients_of(rank, step, dtype)]

    results, _ = exchanged(size, Quantized(bits, error_feedback=True), 8, gradients)
    for index, shape in enumerate(SHAPES):
        for step in range(8):
            if step <= 1:  # the errors of the first step are not kept
                phases = [ErrorFeedback(bits) for _ in range(size + 1)]
            given = [gradients(rank, step)[index].numpy().ravel() for rank in range(size)]
            expected = averaged_with_feedback(given, whole_groups(shape, given[0].size), phases).astype(given[0].dtype)
            assert all(np.array_equal(of_worker[step][index].ravel(), expected) for of_worker in results)


GRADIENT = torch.randn(64, 128, generator=torch.Generator().manual_seed(0))


def with_feedback(*gradients, bits=4):
    """Return the results of two workers that both have a matrix with these gradients after a first step."""
    gradients = GRADIENT, *gradients

    def of_step(rank, step):
        return [None if gradients[step] is None else gradients[step].clone(), torch.ones(3)]

    (results, _), _ = exchanged(2, Quantized(bits, error_feedback=True), len(gradients), of_step)
    return [matrix for matrix, _ in results[1:]]


def test_with_error_feedback_the_sum_of_many_steps_has_the_error_of_one():
    results = with_feedback(*[GRADIENT] * 100)
    of_one, of_sum = (np.linalg.norm(np.sum(results[:n], 0) - n * GRADIENT.numpy()) for n in (1, 100))
    assert of_sum < 2 * of_one  # stochastic rounding has ten times the error of one step


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize("bits", [4, 8])
def test_the_step_after_a_spike_has_less_than_twice_the_usual_error(bits, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)
    usual, after_a_spike, after_a_huge_one = (
        with_feedback(factor * GRADIENT.flip(0), GRADIENT, bits=bits)[1] for factor in (1, 300, 1e12)
    )
    assert np.linalg.norm(after_a_spike - GRADIENT.numpy()) < 2 * np.linalg.norm(usual - GRADIENT.numpy())
    assert np.array_equal(after_a_huge_one, with_feedback(GRADIENT, bits=bits)[0])


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize("value", [0.0, None])
def test_a_group_without_a_gradient_stays_without_one_and_loses_its_residual(value, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)
    first, idle, after = with_feedback(GRADIENT, None if value is None else value * GRADIENT, GRADIENT)
    assert idle is None if value is None else not idle.any()
    assert np.array_equal(after, first)


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_an_overflow_reaches_the_result_and_leaves_the_residuals_as_they_were(value, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)
    cpu = torch.device("cpu")  # the engine stops at an overflow, so this worker gets its own messages back
    peers = [SimpleNamespace(rank=0, size=size, all_to_all=torch.Tensor.contiguous) for size in (1, 2)]

    def last_two_results(*gradients):
        all_reduce = QuantizedAllReduce(Quantized(error_feedback=True), [GRADIENT])
        buckets, residuals = [gradient.flatten().clone() for gradient in gradients], {}
        for bucket in buckets:
            all_reduce.average(bucket, all_reduce.spans([GRADIENT]), all_reduce.draw(0, 0, cpu), *peers, residuals)
        return buckets[-2:]

    overflow, after = last_two_results(GRADIENT, GRADIENT.index_fill(1, torch.tensor([3, 70]), value), GRADIENT)
    assert not overflow.isfinite().any()
    assert torch.equal(after, last_two_results(GRADIENT, GRADIENT)[1])


def test_vectors_and_what_fills_no_group_are_averaged_exactly():
    ((results, *_), *_), _ = exchanged(2, Quantized())
    means = [((a + b) / 2).numpy() for a, b in zip(gradients_of(0, 0), gradients_of(1, 0), strict=True)]
    assert [*map(np.array_equal, results, means, strict=True)] == [False, True, False, True, True, True, False]
    assert np.array_equal(results[2].ravel()[256:], means[2].ravel()[256:])


def test_the_errors_of_a_constant_gradient_cancel_over_the_steps():
    gradient = torch.randn(64, 128, generator=torch.Generator().manual_seed(0))

    def error(steps):
        (results, *_), _ = exchanged(2, Quantized(), steps, lambda *_: [gradient.clone()])
        return (
            np.linalg.norm(np.mean([result for (result,) in results], 0) - gradient.numpy()) / gradient.numel() ** 0.5
        )

    assert error(100) == pytest.approx(error(1) / 10, rel=0.05)


def test_workers_round_independently():
    gradient = torch.full((256, 64), 0.5).index_fill_(1, torch.tensor(0), 49.0)  # the levels are 0, 1, 4, ..., 49
    opposite = gradient.neg().index_fill_(1, torch.tensor(0), 49.0)
    ((([result],), _), _) = exchanged(2, Quantized(), 1, lambda rank, _: [(gradient, opposite)[rank].clone()])
    # With the same noise, 0.5 and -0.5 would round to 1 and 0, or to 0 and -1, and half of the results would be 0.
    assert np.mean(result[:, 1:] == 0) == pytest.approx(0.75, abs=0.015)


@pytest.mark.parametrize("error_feedback", [False, True])
@pytest.mark.parametrize(("bits", "share"), [(4, 4.25 / 32), (8, 8.25 / 32)])
def test_a_matrix_takes_its_bits_and_a_scale_per_group(bits, share, error_feedback):
    _, payloads = exchanged(4, Quantized(bits, error_feedback=error_feedback), 1, lambda *_: [torch.ones(64, 128)])
    assert set(payloads) == {share * 2 * 3 / 4 * 4 * 64 * 128}


@pytest.mark.parametrize("options", [{"bits": 3}, {"bits": 4.0}, {"seed": -1}, {"error_feedback": "yes"}])
def test_invalid_settings_are_refused(options):
    with pytest.raises(ValueError, match=f"{next(iter(options))} must be"):
        Quantized(**options)


@pytest.mark.parametrize("kernels", ["", "plain"])
@pytest.mark.parametrize("bits", [4, 8])
def test_under_error_feedback_a_masked_gradient_stays_zero(bits, kernels, monkeypatch):
    monkeypatch.setenv(SWITCH, kernels)
    mask = torch.arange(128) % 2
    before, after = with_feedback(GRADIENT, GRADIENT * mask, bits=bits)
    assert before[:, ::2].any()
    assert not after[:, ::2].any()
    assert after[:, 1::2].any()
