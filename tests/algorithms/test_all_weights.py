"""Workers with other amounts of data: each counts in means as much as it says."""

import numpy as np
import pytest
import torch

from lightning_slowmo import (
    AllReduce,
    DiLoCo,
    Engine,
    Gossip,
    IsoLoCo,
    LocalSGD,
    NoLoCo,
    PostLocal,
    SlowMo,
    SlowMoStrategy,
    SQuARM,
    SyncError,
)
from lightning_slowmo.compression import QSGD, Uniform
from tests.on_workers import simulate, taking_turns

pytestmark = pytest.mark.core

WEIGHTS = 1, 300, 50
RATE, STEPS, EVERY = 0.1, 12, 4


def gradient(rank, x):
    """Of a quadratic function of this worker, whose minimum is another one."""
    return (rank + 1) * (x - np.arange(1.0, 6.0) * (-1) ** rank)


def reference(beta):
    """SlowMo's listing, with a weighted mean in line 6."""
    share = np.array(WEIGHTS)[:, None] / sum(WEIGHTS)
    point, u = np.zeros(5), np.zeros(5)
    for _ in range(STEPS // EVERY):
        x = np.tile(point, (3, 1))
        for _ in range(EVERY):
            x -= RATE * np.stack([gradient(rank, x[rank]) for rank in range(3)])
        u = beta * u + (point - (share * x).sum(0)) / RATE
        last, point = (share * x).sum(0), point - RATE * u
    return last if beta else point  # at the end of training, workers hold the mean


def train(workers, algorithm, weight, defer_outer_step=True):
    x = torch.nn.Parameter(torch.zeros(5, dtype=torch.float64))
    optimizer = torch.optim.SGD([x], RATE)
    engine = Engine(algorithm, [optimizer], workers, defer_outer_step=defer_outer_step, weight=weight)
    for _ in range(STEPS):
        engine.before_batch()
        x.grad = torch.tensor(gradient(workers.rank, x.detach().numpy()))
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    engine.finish()
    return x.detach().numpy()


@pytest.mark.parametrize("algorithm", [LocalSGD(EVERY), SlowMo(sync_every=EVERY, slow_momentum=0.6)], ids=repr)
def test_means_are_weighted_as_in_plain_numpy(algorithm):
    expected = reference(getattr(algorithm, "slow_momentum", 0))
    for found in simulate(3, lambda workers: train(workers, algorithm, WEIGHTS[workers.rank])):
        np.testing.assert_allclose(found, expected, rtol=1e-12)


@taking_turns(3)
def test_gradients_and_compressed_pseudo_gradients_are_weighted_too(workers):
    heavy = train(workers, AllReduce(), WEIGHTS[workers.rank])
    x = np.zeros(5)
    for _ in range(STEPS):
        x -= RATE * sum(weight * gradient(rank, x) for rank, weight in enumerate(WEIGHTS)) / sum(WEIGHTS)
    np.testing.assert_allclose(heavy, x, rtol=1e-12)
    exact, compressed = (
        train(workers, DiLoCo(EVERY, compressor=compressor), WEIGHTS[workers.rank])
        for compressor in (None, QSGD(bits=8, norm="max", bucket=512))
    )
    np.testing.assert_allclose(compressed, exact, atol=0.05)


@taking_turns(3)
def test_equal_weights_change_nothing_and_impossible_ones_are_refused(workers):
    assert np.array_equal(train(workers, SlowMo(), 7), train(workers, SlowMo(), 1))
    with pytest.raises(ValueError, match="NoLoCo does not support weighted averaging"):
        train(workers, NoLoCo(), WEIGHTS[workers.rank])
    with pytest.raises(ValueError, match="SQuARM does not support weighted"):  # after a first phase that does
        train(workers, SQuARM(sync_every=PostLocal(4, 4)), WEIGHTS[workers.rank])
    with pytest.raises(ValueError, match="SlowMo does not support weighted"):
        train(workers, SlowMo(Gossip(), sync_every=PostLocal(4, 4)), WEIGHTS[workers.rank])
    with pytest.raises(ValueError, match="weight must be a finite number of at least 0, got -1"):
        SlowMoStrategy(weight=-1)


@taking_turns(2)
def test_training_does_not_recover_from_workers_of_weight_0(workers):
    x = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([x], RATE)
    engine = Engine(LocalSGD(1), [optimizer], workers, on_nonfinite="skip", weight=1 - workers.rank)
    optimizer.step()
    x.data.fill_(0.0 if workers.rank else torch.nan)
    with pytest.raises(SyncError, match="The parameters of rank 0 have become NaN"):
        engine.after_step()


@taking_turns(2)
def test_drift_is_the_distance_from_the_weighted_mean_also_if_that_comes_later(workers):
    for algorithm in (LocalSGD(1), LocalSGD(1, overlap=1)):
        x = torch.nn.Parameter(torch.zeros(1))
        engine = Engine(algorithm, [torch.optim.SGD([x], RATE)], workers, weight=1 + 2 * workers.rank)
        engine.after_backward()
        x.data.fill_(4.0 * workers.rank)
        engine.after_step()
        assert engine.total.drift == pytest.approx(1 / 3 if workers.rank else 1)


@pytest.mark.parametrize("weights", [(1, 1, 1), WEIGHTS, (0, 2, 1)], ids=repr)
def test_equal_updates_keep_their_row_norms_whatever_the_weights(weights):
    """So does a worker that moves a row alone."""

    def step(workers):
        x = torch.nn.Parameter(torch.zeros(4, 4, dtype=torch.float64))
        algorithm = IsoLoCo(1, 1.0, 0.0, compressor=Uniform(8), as_far=True)
        optimizer = torch.optim.SGD([x], 1.0)
        engine = Engine(algorithm, [optimizer], workers, weight=weights[workers.rank])
        x.grad = torch.eye(4, dtype=torch.float64)
        x.grad[3] *= workers.rank == 1
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        return x.detach().norm(dim=1).numpy()

    for lengths in simulate(3, step):
        np.testing.assert_allclose(lengths, 1, rtol=0.05)
