"""SketchedSGD and SensedSGD against numpy listings and plain SGD; the sketch and the sensing matrix."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from lightning_slowmo import SensedSGD, SketchedSGD, Workers
from lightning_slowmo.algorithms.sensed_sgd import Sensing, largest
from lightning_slowmo.algorithms.sketched_sgd import CountSketch
from lightning_slowmo.compression import seeded_generator
from lightning_slowmo.compression.packing import index_bytes
from lightning_slowmo.compression.sparsifiers import top_indices
from tests.algorithms.training import CHANGING, Training, assert_resumes_bit_exactly, differ, same, train
from tests.on_workers import taking_turns

STEPS = 13
PROBLEM = replace(
    CHANGING, groups=(((3, 2), (), (17, 3)), ((7,), (0,), (2, 1, 3), (40,))), rates=CHANGING.rates[:STEPS]
)
"""Below, tensors with fewer than 7 elements are averaged exactly: some of either kind, an empty and a scalar one."""

SKETCHED = SketchedSGD(k=0.1, rows=3, columns=0.2, candidates=2, uncompressed_below=7, seed=4)
SENSED = SensedSGD(measurements=0.5, sparsity=0.1, block=32, iterations=4, uncompressed_below=7, seed=4)
MOMENTA = 0.0, 0.9


def momentum_sgd(workers, momentum):
    """SGD on mean gradients, the parameters after each step."""
    xs, rows = PROBLEM.initial(), []
    us = [np.zeros_like(x) for x in xs]
    for t in range(STEPS):
        for i, group in enumerate(PROBLEM.group_of):
            us[i] = momentum * us[i] + PROBLEM.mean_gradient(workers, t, i, xs[i])
            xs[i] = xs[i] - PROBLEM.rates[t][group] * us[i]
        rows.append(np.concatenate([x.ravel() for x in xs]))
    return np.stack(rows)


class Listing:
    """A problem whose large tensors are one vector, and whose small ones take momentum steps."""

    def __init__(self, config, workers):
        self.config, self.workers, self.xs = config, workers, PROBLEM.initial()
        self.large = [i for i, x in enumerate(self.xs) if x.size >= 7]
        self.cuts = np.cumsum([self.xs[i].size for i in self.large])[:-1]
        self.d = sum(self.xs[i].size for i in self.large)
        self.small = [np.zeros_like(x) for x in self.xs]

    def trajectory(self):
        rows = []
        for t in range(STEPS):
            gs = [[PROBLEM.gradient(w, t, i, x) for i, x in enumerate(self.xs)] for w in range(self.workers)]
            update = self.step(t, np.stack([np.concatenate([g[i].ravel() for i in self.large]) for g in gs]))
            pieces = dict(zip(self.large, np.split(update, self.cuts), strict=True))
            for i, group in enumerate(PROBLEM.group_of):
                self.small[i] = self.config.momentum * self.small[i] + sum(g[i] for g in gs) / self.workers
                direction = pieces[i].reshape(self.xs[i].shape) if i in pieces else self.small[i]
                self.xs[i] = self.xs[i] - PROBLEM.rates[t][group] * direction
            rows.append(np.concatenate([x.ravel() for x in self.xs]))
        return np.stack(rows)


class SketchedListing(Listing):
    """The paper's listing; only where the sketch sees large elements is asked of the sketch itself."""

    def __init__(self, config, workers):
        super().__init__(config, workers)
        self.u, self.v = np.zeros((2, workers, self.d))

    def step(self, t, gradients):
        self.u = self.config.momentum * self.u + gradients
        self.v = self.v + self.u
        sketch = CountSketch(self.config.rows, 20, self.d, seeded_generator(self.config.seed, round=t))
        table = sum(sketch.of(torch.as_tensor(v)) for v in self.v) / self.workers
        candidates = top_indices(sketch.estimate(table), 20).sort().values.numpy()
        mean = self.v.mean(0)
        places = candidates[np.argsort(-np.abs(mean[candidates]), kind="stable")[:10]]
        update = np.zeros(self.d)
        update[places] = mean[places]
        self.v[:, places] = 0
        if self.config.momentum_masking:
            self.u[:, places] = 0
        return update


class SensedListing(Listing):
    """One server for all, and the sensing matrix written out."""

    def __init__(self, config, workers):
        super().__init__(config, workers)
        self.blocks = {1: 4, 2: 4, 3: 6, 4: 4}[workers]
        unit = torch.eye(32, dtype=torch.float64)
        self.sensing = Sensing(32, 16, seeded_generator(config.seed), unit)
        self.phi = self.sensing.measure(unit).numpy()
        self.u = self.v = np.zeros((16, self.blocks))

    def dealt(self, x):
        return np.pad(x, (0, 32 * self.blocks - self.d)).reshape(32, self.blocks)

    def step(self, t, gradients):
        self.u = self.config.momentum * self.u + self.phi @ self.dealt(gradients.mean(0))
        self.v = self.v + self.u
        inside = torch.as_tensor(self.dealt(np.ones(self.d)))
        found = self.sensing.recover(torch.as_tensor(self.v), 4, self.config.iterations, inside).numpy()
        assert (np.count_nonzero(found, axis=0) <= 4).all()
        self.v = self.v - self.phi @ found
        return found.ravel()[: self.d]


@pytest.mark.core
@taking_turns(1, 2, 3, 4, each=[(momentum, masking) for momentum in MOMENTA for masking in (True, False)])
def test_sketched_sgd_is_the_listing(workers, case):
    config = replace(SKETCHED, momentum=case[0], momentum_masking=case[1])
    same(train(workers, config, PROBLEM), SketchedListing(config, workers.size).trajectory())


@pytest.mark.core
@taking_turns(1, 2, 3, 4, each=list(MOMENTA))
def test_sensed_sgd_is_the_listing(workers, case):
    config = replace(SENSED, momentum=case)
    same(train(workers, config, PROBLEM), SensedListing(config, workers.size).trajectory())


@taking_turns(2)
def test_every_option_changes_the_trajectory(workers):
    ours = train(workers, SKETCHED, PROBLEM)
    for change in ({"k": 0.2}, {"momentum": 0.0}, {"momentum_masking": False}, {"seed": 5}, {"uncompressed_below": 0}):
        differ(ours, train(workers, replace(SKETCHED, **change), PROBLEM))
    ours = train(workers, SENSED, PROBLEM)
    for change in ({"measurements": 0.7}, {"sparsity": 0.2}, {"momentum": 0.0}, {"seed": 5}, {"iterations": 0}):
        differ(ours, train(workers, replace(SENSED, **change), PROBLEM))


@taking_turns(1, 2, 3)
def test_without_sparsification_the_sketched_algorithms_equal_sgd(workers):
    """With masking no momentum survives a step; tensors that are averaged exactly keep theirs, so there are none."""
    for momentum in MOMENTA:
        all_move = replace(SKETCHED, k=1.0, uncompressed_below=0, momentum=momentum)
        same(train(workers, all_move, PROBLEM), momentum_sgd(workers.size, 0.0))
        same(train(workers, replace(all_move, momentum_masking=False), PROBLEM), momentum_sgd(workers.size, momentum))
        all_move = replace(SENSED, measurements=1.0, sparsity=1.0, momentum=momentum)
        same(train(workers, all_move, PROBLEM), momentum_sgd(workers.size, momentum))


@taking_turns(2, 3, each=[SKETCHED, SENSED])
def test_workers_are_equal_and_a_resumed_run_is_bit_for_bit_the_same(workers, case):
    training = Training(workers, case, PROBLEM)
    assert_resumes_bit_exactly(partial(Training, workers, case, PROBLEM), at=9, whole=training)
    rows = workers.gather_numbers(torch.as_tensor(training.values()))()
    assert (rows == rows[0]).all()


@taking_turns(2, 3, 4, each=[SKETCHED, SENSED])
def test_the_bytes_sent_are_those_of_the_sketches(workers, case):
    big = replace(PROBLEM, groups=(((30, 20), (5,)), ((1000,),)), rates=PROBLEM.rates[:6])
    training, n = Training(workers, case, big, dtype=torch.float32), workers.size
    sent = []
    for _ in range(3):
        before = workers.sent
        training.step()
        sent.append(workers.sent - before)
    if case is SKETCHED:  # the table, twice as many candidates as move, and the small tensor
        expected = sum(2 * 4 * length * (n - 1) // n for length in (3 * 320, 2 * 160, 5))
    else:
        blocks, kept = -(-50 // n), 4  # each worker's blocks; in each, 16 measurements and 4 elements
        answer = 4 * blocks * kept + index_bytes(32 * blocks, blocks * kept)
        expected = (n - 1) * (4 * blocks * 16 + answer) + 2 * 4 * 5 * (n - 1) // n
    assert sent[1] == sent[2]
    headers = sent[2] - expected
    assert 0 <= headers <= 200 * (n - 1)


def give(training, gradient):
    for p in training.parameters:
        p.grad = torch.full_like(p, gradient)
    training.engine.after_backward()


@taking_turns(2, each=[SKETCHED, SENSED])
def test_nonfinite_or_unused_gradients_do_not_change_the_state(workers, case):
    """One worker's gradients overflow, so all gradient scalers skip the step; others are dropped without a step."""
    training, twin = Training(workers, case, PROBLEM), Training(workers, case, PROBLEM)
    for _ in range(5):
        training.step()
        twin.step()
    for value in (float("nan"), float("inf")):
        give(training, value if workers.rank else 1.0)
        assert not any(p.grad.isfinite().any() for p in training.parameters if p.numel())
        training.engine.after_step()
        training.engine.runtimes[0].steps -= 1  # the sketch's hash functions go by steps
    give(training, 3.0)  # by the loss of another optimizer
    assert np.array_equal(training.trajectory(), twin.trajectory())


@taking_turns(2, each=[SKETCHED, SENSED])
def test_a_changing_loss_scale_does_not_change_the_result(workers, case):
    """Powers of two: bit for bit."""
    plain, scaled = Training(workers, case, PROBLEM), Training(workers, case, PROBLEM)
    after_backward = scaled.engine.after_backward

    def scale_and_back():
        factor = 2.0 ** (10 + scaled.steps % 5)
        for p in scaled.parameters:
            p.grad *= factor
        after_backward(factor)
        for p in scaled.parameters:
            p.grad /= factor

    scaled.engine.after_backward = scale_and_back
    assert np.array_equal(scaled.trajectory(), plain.trajectory())


@taking_turns(3, each=[SKETCHED, SENSED])
def test_missing_sparse_and_new_gradients_are_supported(workers, case):
    """Without gradients anywhere nothing is exchanged; used by one worker only, they count as 0 for the others."""
    training = Training(workers, replace(case, uncompressed_below=0), PROBLEM)
    training.step()
    training.engine.after_backward()
    assert all(p.grad is None for p in training.parameters)
    joined = torch.nn.Parameter(torch.zeros(20, 2, dtype=torch.float64))
    training.optimizer.param_groups[1]["params"].append(joined)
    for _ in range(9):
        if workers.rank == 0:
            joined.grad = torch.ones_like(joined).to_sparse()
        training.engine.after_backward()
        training.optimizer.step()
        training.engine.after_step()
        training.optimizer.zero_grad()
    rows = workers.gather_numbers(joined.detach().flatten())()
    assert (rows == rows[0]).all()
    assert (joined < 0).sum() > 20


def test_wrong_settings_and_optimizers_are_refused():
    for kind, wrong in (
        (SketchedSGD, {"k": 0}),
        (SketchedSGD, {"k": 1.5}),
        (SketchedSGD, {"columns": 0.0}),
        (SketchedSGD, {"rows": 4}),
        (SketchedSGD, {"candidates": 0}),
        (SketchedSGD, {"momentum": 1.0}),
        (SensedSGD, {"measurements": 0.0}),
        (SensedSGD, {"sparsity": 2}),
        (SensedSGD, {"iterations": -1}),
        (SensedSGD, {"block": 100}),
        (SensedSGD, {"uncompressed_below": -1}),
    ):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            kind(**wrong)
    parameters = [torch.nn.Parameter(torch.ones(3))]
    for config in (SKETCHED, SENSED):
        for optimizer in (torch.optim.Adam(parameters), torch.optim.SGD(parameters, lr=0.1, momentum=0.5)):
            with pytest.raises(ValueError, match=r"needs torch\.optim\.SGD without any"):
                config.bind(optimizer, Workers())


# The sketch -----------------------------------------------------------------------------------------------------------


def vectors(count, length, seed=0, dtype=torch.float64):
    return torch.randn(count, length, generator=seeded_generator(seed), dtype=dtype)


@pytest.mark.parametrize("length", [1, 99, 100, 101, 5000])
def test_the_sum_of_sketches_is_the_sketch_of_the_sum(length):
    sketch, parts = CountSketch(5, 100, length, seeded_generator(3)), vectors(4, length)
    torch.testing.assert_close(sketch.of(parts.sum(0)), sum(map(sketch.of, parts)), rtol=1e-10, atol=1e-10)


@pytest.mark.parametrize("rows", [1, 3, 5, 7, 9])
def test_estimate_is_the_median_of_the_rows(rows):
    sketch, x = CountSketch(rows, 16, 200, seeded_generator(1)), vectors(1, 200)[0]
    table = sketch.of(x)
    impulses = torch.stack([sketch.of(impulse) for impulse in torch.eye(200, dtype=torch.float64)])
    cells = (impulses * table).sum(2)  # an impulse shows the cell of its element in each row
    assert torch.equal(sketch.estimate(table), cells.median(1).values)


def test_large_elements_are_found_in_a_sum_of_sketches():
    sketch, parts = CountSketch(5, 2000, 100_000, seeded_generator(7)), vectors(8, 100_000, dtype=torch.float32)
    heavy = torch.tensor([5, 77_777, 99_999])
    parts[:, heavy] += 100
    estimate = sketch.estimate(sum(map(sketch.of, parts)))
    assert torch.equal(top_indices(estimate, 3).sort().values, heavy)
    torch.testing.assert_close(estimate[heavy], parts.sum(0)[heavy], rtol=0.2, atol=0)


def test_cells_are_unbiased_with_the_predicted_variance():
    x, columns, seeds = vectors(1, 60)[0], 10, 3000
    sketches = (CountSketch(1, columns, 60, seeded_generator(seed)) for seed in range(seeds))
    cells = torch.stack([sketch.estimate(sketch.of(x)) for sketch in sketches])
    assert ((cells.mean(0) - x).abs() <= 4.5 * cells.std(0) / seeds**0.5).all()
    # Elements of the same block never collide, all others do with probability 1 / columns.
    blocks = x.square().view(6, 10).sum(1, keepdim=True)
    variance = ((blocks.sum() - blocks) / columns).expand(6, 10).reshape(-1)
    errors = (cells - x).square()
    assert ((errors.mean(0) - variance).abs() <= 4.5 * errors.std(0) / seeds**0.5).all()


# The sensing matrix ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("height", "rows"), [(1, 1), (2, 1), (64, 20), (128, 128), (256, 26)])
def test_rows_are_orthonormal_and_the_adjoint_is_one(height, rows):
    unit = torch.eye(height, dtype=torch.float64)
    sensing = Sensing(height, rows, seeded_generator(1), unit)
    phi = sensing.measure(unit)
    torch.testing.assert_close(phi @ phi.T, torch.eye(rows).double(), rtol=0, atol=1e-12)
    torch.testing.assert_close(phi.abs(), torch.full_like(phi, height**-0.5), rtol=1e-12, atol=0)
    torch.testing.assert_close(sensing.adjoint(torch.eye(rows).double()), phi.T, rtol=0, atol=1e-12)


@pytest.mark.parametrize(("height", "places", "rows"), [(4096, 40, 410), (512, 5, 154), (1024, 1, 21), (64, 6, 39)])
def test_a_sparse_vector_is_recovered_exactly(height, places, rows):
    x = torch.zeros(height, 1, dtype=torch.float64)
    x[torch.randperm(height, generator=seeded_generator(0))[:places], 0] = vectors(1, places)[0]
    sensing = Sensing(height, rows, seeded_generator(3), x)
    found = sensing.recover(sensing.measure(x), places, 60, torch.ones_like(x))
    torch.testing.assert_close(found, x, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("iterations", [0, 1, 5])
@pytest.mark.parametrize("kept", [1, 8, 30])
def test_the_recovery_residual_is_no_larger_than_the_measurements(kept, iterations):
    for seed in range(3):
        x = vectors(64, 16, seed, torch.float32)
        sensing = Sensing(64, 26, seeded_generator(7), x)
        found = sensing.recover(sensing.measure(x), kept, iterations, torch.ones_like(x))
        assert (found.count_nonzero(0) <= kept).all()
        assert (sensing.measure(x - found).norm(dim=0) < sensing.measure(x).norm(dim=0)).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("height", "kept"), [(8, 3), (64, 2), (64, 7), (512, 10)])
def test_hard_thresholding_keeps_the_largest_elements_however_their_ties_are_rounded(height, kept, dtype):
    generator = seeded_generator(0)
    x = vectors(height, 50, dtype=dtype).mul(2).round()
    rounded = torch.nextafter(x, x * torch.randint(3, x.shape, generator=generator))
    found = largest(x, kept)
    assert torch.equal(found.abs().sort(0).values[-kept:], x.abs().sort(0).values[-kept:])
    assert (found.count_nonzero(0) <= kept).all()
    assert torch.equal(largest(rounded, kept) != 0, found != 0)
