"""APMSqueeze against Adam, a numpy listing with a frozen second moment, and its own accounts."""

from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
import torch

from lightning_slowmo import AllReduce, APMSqueeze, Engine, Workers
from lightning_slowmo.compression import Identity, Sign, TopK
from tests.algorithms.residuals import everyones, left_out
from tests.algorithms.training import CHANGING, STEPS, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import taking_turns

pytestmark = pytest.mark.core

B1, B2, EPS, DECAY = 0.9, 0.98, 1e-8, 0.1
OPTIMIZERS = {
    "adam": partial(torch.optim.Adam, betas=(B1, B2)),
    "foreach": partial(torch.optim.Adam, betas=(B1, B2), foreach=True),
    "fused": partial(torch.optim.Adam, betas=(B1, B2), fused=True),
    "adamw": partial(torch.optim.AdamW, betas=(B1, B2), weight_decay=DECAY),
    "l2": partial(torch.optim.Adam, betas=(B1, B2), weight_decay=DECAY),
}


def listing(workers, warmup, kind):
    """Adam on mean gradients for ``warmup`` steps, then with its second moment as it was; parameters after each."""
    xs = CHANGING.initial()
    ms, vs = [np.zeros_like(x) for x in xs], [np.zeros_like(x) for x in xs]
    rows = []
    for t in range(STEPS):
        for i, group in enumerate(CHANGING.group_of):
            rate = CHANGING.rates[t][group]
            g = CHANGING.mean_gradient(workers, t, i, xs[i])
            if kind == "l2":
                g = g + DECAY * xs[i]
            if kind == "adamw":
                xs[i] = xs[i] * (1 - rate * DECAY)
            ms[i] = B1 * ms[i] + (1 - B1) * g
            if t < warmup:
                vs[i] = B2 * vs[i] + (1 - B2) * g**2
            v = vs[i] / (1 - B2 ** min(t + 1, warmup))
            xs[i] = xs[i] - rate * ms[i] / (1 - B1 ** (t + 1)) / (np.sqrt(v) + EPS)
        rows.append(np.concatenate([x.ravel() for x in xs]))
    return np.stack(rows)


@taking_turns(3, each=list(OPTIMIZERS))
def test_lossless_apmsqueeze_is_adam_with_a_frozen_second_moment(workers, case):
    ours = train(workers, APMSqueeze(9, Identity(), floor=0.0), CHANGING, OPTIMIZERS[case])
    same(ours, listing(workers.size, 9, case))


@taking_turns(1, 3)
def test_apmsqueeze_on_small_tensors_is_adam_with_a_frozen_second_moment(workers):
    for algorithm in (APMSqueeze(9, Sign("l2"), uncompressed_below=10**6), APMSqueeze(9, Identity(), 7, floor=0.0)):
        same(train(workers, algorithm, CHANGING, OPTIMIZERS["adamw"]), listing(workers.size, 9, "adamw"))


@taking_turns(2)
def test_a_warm_up_without_end_is_adam(workers):
    ours = train(workers, APMSqueeze(10**6), CHANGING, OPTIMIZERS["adam"])
    same(ours, train(workers, AllReduce(), CHANGING, OPTIMIZERS["adam"]))


@taking_turns(3, each=[Sign("l2"), TopK(0.2)])
def test_workers_are_equal_and_the_error_feedback_residual_is_sent_later(workers, case):
    """Of tensors with fewer than 7 elements, nothing is left out."""
    for below in (0, 7):
        training = Training(workers, APMSqueeze(6, case, below), CHANGING, OPTIMIZERS["adam"])
        (running,) = training.engine.runtimes
        large = [p for p in training.parameters if p.numel() >= max(below, 1)]
        small = [p for p in training.parameters if 0 < p.numel() < below]

        def momentum(parameters, states=training.optimizer.state):
            return np.concatenate([np.zeros(0), *(states[p]["exp_avg"].numpy().ravel() for p in parameters)])

        missing = 0.0
        while training.steps < STEPS:
            x, t = [p.detach().numpy().copy() for p in training.parameters], training.steps
            old = [momentum(part) if t else 0.0 for part in (large, small)]
            training.step()
            assert np.ptp(everyones(workers, training.values()), axis=0).max() == 0
            if t >= 6:
                g = {p: CHANGING.mean_gradient(workers.size, t, i, x[i]) for i, p in enumerate(training.parameters)}
                wanted = [
                    B1 * m + (1 - B1) * np.concatenate([np.zeros(0), *(g[p].ravel() for p in part)])
                    for m, part in zip(old, (large, small), strict=True)
                ]
                total = left_out(workers, running)
                np.testing.assert_allclose(momentum(large), wanted[0] + missing - total, rtol=0, atol=1e-12)
                np.testing.assert_allclose(momentum(small), wanted[1], rtol=0, atol=1e-12)
                missing = total
        assert np.abs(missing).max() > 1e-4


@taking_turns(2, 4)
def test_apmsqueeze_sends_96_percent_less_after_the_warm_up(workers):
    big = replace(CHANGING, groups=(((300, 200), (200,)), ((100, 100),)), rates=CHANGING.rates[:6])
    sent = []
    for algorithm in (AllReduce(), APMSqueeze(2)):
        training = Training(workers, algorithm, big, OPTIMIZERS["adam"], torch.float32)
        for _ in range(2):
            training.step()
        before = workers.sent
        training.trajectory()
        sent.append(workers.sent - before)
    assert 0 < sent[1] <= 0.04 * sent[0], sent


@taking_turns(2)
def test_unused_parameters_stay_unchanged_and_all_workers_skip_a_step_that_a_scaler_skips(workers):
    training = Training(workers, APMSqueeze(4), CHANGING, OPTIMIZERS["adam"])
    matrix = training.parameters[0]
    row = matrix.detach()[1].clone()
    for step in range(12):
        for index, parameter in enumerate(training.parameters):
            x = parameter.detach().numpy()
            parameter.grad = torch.as_tensor(CHANGING.gradient(workers.rank, step, index, x))
        matrix.grad[1] = 0
        if (step, workers.rank) == (8, 1):
            matrix.grad[0] = torch.inf
        training.engine.after_backward()
        finite = all(parameter.grad.isfinite().all() for parameter in training.parameters)
        assert finite == (step != 8)
        before = training.values()
        if finite:
            training.optimizer.step()
            training.engine.after_step()
            assert not np.array_equal(training.values(), before)
        assert torch.equal(matrix.detach()[1], row)
    assert np.ptp(everyones(workers, training.values()), axis=0).max() == 0


@taking_turns(2)
def test_a_resumed_run_is_bit_for_bit_the_same_before_and_after_the_freeze(workers):
    for cut, below in ((3, 0), (10, 7)):
        algorithm = APMSqueeze(6, uncompressed_below=below)
        assert_resumes_bit_exactly(partial(Training, workers, algorithm, CHANGING, OPTIMIZERS["adamw"]), at=cut)


@taking_turns(2)
def test_the_automatic_warm_up_ends_when_the_second_moment_is_stable(workers):
    problem = replace(CHANGING, rates=((1e-4, 1e-4),) * 200)
    training = Training(workers, APMSqueeze(), problem, partial(torch.optim.Adam, betas=(B1, 0.95)))
    (running,) = training.engine.runtimes
    norms = []
    while "v" not in running.state[training.parameters[0]]:
        training.step()
        if training.steps % 20 == 0:
            states = training.optimizer.state.values()
            norms.append(sum(float(s["exp_avg_sq"].sum()) for s in states) / (1 - 0.95**training.steps))
    ratios = [min(a / b, b / a) for a, b in pairwise(norms)]
    assert min(ratios[-1], 0.96) == 0.96
    assert all(ratio < 0.96 for ratio in ratios[:-1])


def test_other_optimizers_and_amsgrad_are_refused():
    parameters = [torch.nn.Parameter(torch.ones(3))]
    with pytest.raises(ValueError, match="needs torch"):
        APMSqueeze().bind(torch.optim.SGD(parameters, lr=0.1), Workers())
    with pytest.raises(ValueError, match="amsgrad"):
        APMSqueeze().bind(torch.optim.Adam(parameters, amsgrad=True), Workers())
    with pytest.raises(ValueError, match="warmup_steps"):
        APMSqueeze(0)
    with pytest.raises(ValueError, match="uncompressed_below"):
        APMSqueeze(uncompressed_below=-1)
    with pytest.raises(ValueError, match="floor must be a finite number of at least 0, got -1"):
        APMSqueeze(floor=-1)


@taking_turns(2)
def test_an_element_with_a_tiny_second_moment_takes_bounded_steps(workers):
    """What made training diverge: all momenta of a tensor get one magnitude, and one is divided by next to 0."""
    rate, farthest = 0.01, {}
    for floor in (0.0, 0.1):
        parameter = torch.nn.Parameter(torch.zeros(512, dtype=torch.float64))
        optimizer = torch.optim.Adam([parameter], lr=rate, betas=(B1, B2))
        engine = Engine(APMSqueeze(8, floor=floor), [optimizer], workers)
        generator = torch.Generator().manual_seed(workers.rank)
        for _ in range(10):
            before = parameter.detach().clone()
            parameter.grad = torch.randn(512, generator=generator, dtype=torch.float64)
            parameter.grad[7] *= 1e-6
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        moved = (parameter.detach() - before).abs() / rate
        farthest[floor] = float(moved.max()), int(moved.argmax()), float(moved.median())
    assert farthest[0.0][0] > 1e4
    assert farthest[0.0][1] == 7
    assert farthest[0.1][0] < 20
    assert farthest[0.1][2] == pytest.approx(farthest[0.0][2])  # all others step as in the listing


def test_the_floor_bounds_the_root_of_the_second_moment_by_a_share_of_the_tensors():
    parameter = torch.nn.Parameter(torch.zeros(4, dtype=torch.float64))
    optimizer = torch.optim.Adam([parameter])
    engine = Engine(APMSqueeze(1, floor=0.1), [optimizer], Workers.simulated(1)[0])
    parameter.grad = torch.tensor([2.0, 1e-6, 0.2, 0.0], dtype=torch.float64)
    engine.after_backward()
    optimizer.step()
    engine.after_step()
    root_mean_square = parameter.grad.square().mean().sqrt().item()
    assert engine.runtimes[0].state[parameter]["v"].sqrt().tolist() == pytest.approx(
        [2, 0.1 * root_mean_square, 0.2, 0]
    )


@taking_turns(2)
def test_a_parameter_whose_state_is_empty_has_never_had_a_gradient(workers):
    """So it is after an average of the optimizer's state."""
    used, unused = (torch.nn.Parameter(torch.ones(3)) for _ in range(2))
    optimizer = torch.optim.Adam([used, unused])
    optimizer.state[unused] = {}
    engine = Engine(APMSqueeze(2), [optimizer], workers)
    for _ in range(5):
        used.grad = torch.ones(3)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    assert unused.tolist() == [1.0] * 3
    assert used.max() < 1
