"""IsoLoCo against numpy's singular value decomposition."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from lightning_slowmo import PRESETS, DiLoCo, Engine, IsoLoCo, local_steps
from lightning_slowmo.algorithms.iso_loco import orthogonalize_gradients
from lightning_slowmo.compression import Identity, Uniform
from lightning_slowmo.kernels.orthogonalize import in_blocks, newton_schulz, orthogonalized, polar
from lightning_slowmo.kernels.row_rules import norm_matched_mean
from lightning_slowmo.runtime.optimizer_probes import proportional
from tests.algorithms import optimizers, reference
from tests.algorithms.training import CHANGING, MOMENTUM, Training, assert_resumes_bit_exactly, differ, same, train
from tests.on_workers import simulate, taking_turns


def svd(matrix):
    """A matrix with the mean of its singular values for each."""
    u, s, v = np.linalg.svd(matrix, full_matrices=False)
    return s.mean() * (u @ v)


class Equalized(reference.DiLoCo):
    """Nesterov SGD on outer gradients whose singular values are replaced by their mean."""

    def __call__(self, index, rate, start, mean):
        delta = start - mean
        if delta.ndim > 1:
            delta = svd(delta.reshape(len(delta), -1)).reshape(delta.shape)
        return super().__call__(index, rate, start, start - delta)


class EqualizedByOwners(Equalized):
    """Each worker equalizes the rows that it averages: those that end in its share of a bucket, here a group."""

    def __init__(self, problem, workers, *settings):
        super().__init__(*settings)
        self.owners = {}
        for group in problem.groups:
            ends = np.cumsum([np.prod(shape, dtype=int) for shape in group])
            shares = [ends[-1] * rank // workers for rank in range(1, workers)]
            for shape, end in zip(group, ends, strict=True):
                size, rows = np.prod(shape, dtype=int), shape[0] if len(shape) > 1 else 1
                row_ends = end - size + size // rows * np.arange(1, rows + 1)
                self.owners[len(self.owners)] = np.searchsorted(shares, row_ends)

    def __call__(self, index, rate, start, mean):
        x, owners = start.copy(), self.owners[index]
        if start.ndim < 2:
            return super().__call__(index, rate, start, mean)
        delta = start - mean
        for owner in set(owners):
            rows = delta[owners == owner].reshape(sum(owners == owner), -1)
            x[owners == owner] -= svd(rows).reshape(x[owners == owner].shape)
        return reference.DiLoCo.__call__(self, index, rate, start, x)


@taking_turns(1, 3)
def test_the_sharded_outer_step_orthogonalizes_each_owners_rows(workers):
    problem = replace(CHANGING, groups=(((3, 5), (), (6, 2, 2), (7,)), ((4, 2, 3), (5, 1), (6, 4))))  # each a bucket
    for overlap in (0, 1, 2, 3):
        outer = EqualizedByOwners(problem, workers.size, 0.8, 0.6)
        inner = partial(reference.SGD, 0.9)
        expected = reference.trajectory(problem, workers.size, 4, outer, inner, overlap=overlap)
        algorithm = IsoLoCo(4, 0.8, 0.6, compressor=Identity(), overlap=overlap, divided=not overlap)
        same(train(workers, algorithm, problem, MOMENTUM), expected[workers.rank])


@taking_turns(3)
def test_training_resumes_bit_exactly_with_either_phase_of_an_all_reduce_in_flight(workers):
    make = partial(Training, workers, IsoLoCo(6, compressor=Uniform(3), overlap=3), CHANGING, MOMENTUM)
    expected, before = make().trajectory(), make()
    for step in (7, 8, 9, 12):
        assert_resumes_bit_exactly(make, step, before, expected)


@pytest.mark.core
@taking_turns(1, 3)
def test_matrices_are_orthogonalized_and_vectors_move_as_in_diloco(workers):
    problem = replace(CHANGING, groups=(((3, 5), ()), ((7,), (4, 2, 3), (5, 1))))
    iso, diloco = IsoLoCo(4, 0.8, 0.6), DiLoCo(4, 0.8, 0.6)
    inner = partial(reference.SGD, 0.9)
    expected = reference.trajectory(problem, workers.size, 4, Equalized(0.8, 0.6), inner)
    ours = train(workers, iso, problem, MOMENTUM)
    same(ours, expected[workers.rank])
    differ(ours, train(workers, diloco, problem, MOMENTUM))
    vectors = replace(problem, groups=(((), (5,)), ((7,),)))
    same(train(workers, iso, vectors, MOMENTUM), train(workers, diloco, vectors, MOMENTUM))


@taking_turns(1, 3)
def test_the_learning_rate_of_local_steps_is_scaled_for_sgd_and_not_for_adam(workers):
    slower = replace(CHANGING, rates=tuple((0.25 * a, 0.25 * b) for a, b in CHANGING.rates))
    shared, whole = IsoLoCo(4, 0.8, 0.6, sgd_share=0.25), IsoLoCo(4, 0.8, 0.6)
    same(train(workers, shared, CHANGING, MOMENTUM), train(workers, whole, slower, MOMENTUM))
    few = PRESETS["lean"].bind(torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))]), workers)
    assert few.sgd_share == pytest.approx(workers.size**-0.5)  # the noise of one, beside that of the mean
    with_momentum = PRESETS["lean"].bind(MOMENTUM([torch.nn.Parameter(torch.zeros(2))]), workers)
    assert with_momentum.sgd_share == (0.5 if workers.size > 1 else 1)
    adam = partial(torch.optim.Adam, lr=0.1)
    same(train(workers, shared, CHANGING, adam), train(workers, whole, CHANGING, adam))


def test_optimizers_whose_step_is_proportional_to_the_gradient_are_recognized():
    found = {name for name, make in optimizers.ALL.items() if proportional(make(optimizers.parameters(name)))}
    assert {name.split()[0] for name in found} == {"SGD", "ASGD", "ScheduleFreeSGD", "SAM", "LBFGS"}
    assert proportional(torch.optim.SGD([torch.zeros(2, dtype=torch.bfloat16)], 1e-4, momentum=0.9))


@pytest.mark.parametrize("shape", [(8, 40), (40, 8), (8, 10, 2, 2)], ids=str)
def test_orthogonalization_does_not_amplify_the_null_space(shape):
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randn(shape[0], 3, generator=generator), torch.randn(3, 40 if shape[0] == 8 else 8)
    found = orthogonalized(left @ right)
    s = torch.linalg.svdvals(found)
    torch.testing.assert_close(s[:3], s[:1].expand(3), rtol=1e-3, atol=0)
    assert s[3] < 1e-3 * s[0]
    assert not orthogonalized(torch.zeros(shape).flatten(1)).any()


def test_tall_matrices_are_orthogonalized_in_blocks_of_about_equal_height():
    rows = torch.randn(300, 150, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    expected = np.concatenate([svd(part) for part in np.split(rows.numpy(), 3)])
    torch.testing.assert_close(in_blocks(orthogonalized, rows), torch.tensor(expected))


def test_each_row_is_rescaled_to_the_norm_of_the_workers_updates():
    """In the paper's direction if all workers move all rows alike, else in that of the mean."""
    rng = np.random.default_rng(0)
    everybody, alone = rng.normal(size=(3, 10, 20)), np.zeros((3, 10, 20))
    for row in range(9):  # nobody moves the last one
        alone[row % 3, row] = rng.normal(size=20)
    for differences, direction in ((everybody, svd(everybody.mean(0))), (alone, alone.sum(0))):
        lengths = np.linalg.norm(differences, axis=2)
        far = (lengths**2).sum(0) / np.maximum(lengths.sum(0), 1e-300)
        expected = direction * (far / np.maximum(np.linalg.norm(direction, axis=1), 1e-300))[:, None]
        torch.testing.assert_close(norm_matched_mean(torch.tensor(differences)), torch.tensor(expected))
    torch.testing.assert_close(norm_matched_mean(torch.tensor(alone)), torch.tensor(alone.sum(0)))


@pytest.mark.parametrize("algorithm", [PRESETS["lean"], PRESETS["iso_loco"]], ids=["lean", "iso_loco"])
def test_weights_that_no_worker_updates_stay_unchanged(algorithm):
    """Rows of padding, frozen rows, and weights under a mask; and a single row that learns comes to its place."""

    def learn(workers):
        torch.manual_seed(0)
        words, layer = torch.nn.Embedding(300, 8, padding_idx=0), torch.nn.Linear(8, 8)
        mask = torch.rand(8, 8) < 0.5
        layer.weight.data[mask] = 0
        before = words.weight.detach().clone()
        optimizer = torch.optim.Adam([*words.parameters(), *layer.parameters()], 0.02)
        generator = torch.Generator().manual_seed(workers.rank)
        with local_steps(torch.nn.ModuleList([words, layer]), optimizer, algorithm, workers) as steps:
            for _ in range(200):
                steps.engine.before_batch()
                rows = torch.randint(0, 2, (8,), generator=generator) * 7  # padding, and the only word that learns
                ((layer(words(rows)) - 1) * (rows > 0)[:, None]).square().mean().backward()
                layer.weight.grad[mask] = 0
                optimizer.step()
                optimizer.zero_grad()
        learnt = layer(words.weight[7]).detach()
        return words.weight.detach(), before, layer.weight.detach()[mask], learnt

    for words, before, masked, learnt in simulate(2, learn):
        others = torch.arange(300) != 7
        assert torch.equal(words[others], before[others])
        assert not masked.any()
        assert (learnt - 1).square().mean() < 0.02  # 1 at the start


@taking_turns(7)
def test_rounding_in_the_average_does_not_move_a_frozen_row(workers):
    start = torch.randn(4, 64, generator=torch.Generator().manual_seed(0))
    p, generator = torch.nn.Parameter(start.clone()), torch.Generator().manual_seed(1 + workers.rank)
    optimizer = torch.optim.SGD([p], lr=0.01)
    engine = Engine(IsoLoCo(1), [optimizer], workers)
    for _ in range(5):
        p.grad = torch.randn(4, 64, generator=generator).index_fill_(0, torch.tensor(0), 0)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    assert (p != start).any(1).tolist() == [False, True, True, True]


@taking_turns(2, each=[{}, {"compressor": Identity(), "as_far": True}])
def test_a_complex_vector_is_averaged_like_a_real_one(workers, options):
    steps = torch.randn(2, 5, dtype=torch.complex128, generator=torch.Generator().manual_seed(0))
    p = torch.nn.Parameter(torch.zeros_like(steps[0]))
    optimizer = torch.optim.SGD([p], lr=1.0)
    engine, p.grad = Engine(IsoLoCo(1, 1.0, 0.0, **options), [optimizer], workers), -steps[workers.rank]
    engine.after_backward()
    optimizer.step()
    engine.after_step()
    torch.testing.assert_close(p.detach(), steps.mean(0))


@pytest.mark.parametrize("shape", [(64, 64), (32, 300)], ids=str)
def test_newton_schulz_matches_the_eigendecomposition(shape):
    """What a GPU uses."""
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    torch.testing.assert_close(newton_schulz(matrix), polar(matrix), rtol=0, atol=1e-9)
    assert not newton_schulz(torch.zeros(shape)).any()


def test_a_loop_under_autocast_computes_the_outer_step_in_full_precision():
    """Matrices without elements are passed over."""
    parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in ((20, 30), (3, 0))]
    gradient = torch.randn(20, 30, generator=torch.Generator().manual_seed(0))
    found = []
    for enabled in (False, True):
        parameters[0].grad, parameters[1].grad = gradient.clone(), torch.zeros(3, 0)
        with torch.autocast("cpu", torch.bfloat16, enabled=enabled):
            orthogonalize_gradients({p: {"anchor": p} for p in parameters})
        found.append(parameters[0].grad)
    assert torch.equal(*found)
    assert not torch.equal(found[0], gradient)
