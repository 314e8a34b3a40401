"""The drift cosine tells workers with data of their own from workers with shuffled data."""

import csv
import warnings
from contextlib import contextmanager
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers import CSVLogger
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.utils.data import DataLoader

from lightning_slowmo import Engine, Lean, LocalSGD, SimulatedStrategy, Workers, together
from lightning_slowmo.communication.buckets import local_tensor
from tests.harness import run
from tests.strategies.models import trainer


class MeanEstimation:
    """Estimates the mean of noisy vectors. Each worker's own mean is ``skew`` standard deviations off."""

    def __init__(self, workers, algorithm, skew, momentum=0.0, rate=0.01, start=None, **options):
        self.generator = torch.Generator().manual_seed(workers.rank)
        self.mean = skew * torch.randn(23, generator=self.generator)
        self.p = torch.nn.Parameter(torch.linspace(1, 2, 23) if start is None else start)
        self.optimizer = torch.optim.SGD([self.p], rate, momentum)
        self.engine = Engine(algorithm, [self.optimizer], workers, **options)

    def train(self, steps=300):
        """Take steps, and return the drift cosine."""
        for _ in range(steps):
            self.p.grad = self.p.detach().clone()
            local_tensor(self.p.grad).sub_(self.mean + torch.randn(23, generator=self.generator))
            self.engine.after_backward()
            self.optimizer.step()
            self.engine.after_step()
        return self.engine.total.drift_cosine


@contextmanager
def warns(times):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    assert sum("data seem to differ" in str(each.message) for each in caught) == times


def cosines(size, *arguments, steps=300, **options):
    return together(Workers.simulated(size), lambda own: MeanEstimation(own, *arguments, **options).train(steps))


@pytest.mark.parametrize("preset", ["lean", "slowmo", "iso_loco"])
def test_only_different_data_cause_a_warning_and_only_one(preset):
    with warns(1):
        first, second = cosines(2, preset, skew=1)
    assert first == second > 0.5
    with warns(0):
        assert abs(cosines(2, preset, skew=0)[0]) < 0.15


@pytest.mark.parametrize(("algorithm", "momentum"), [(LocalSGD(12), 0.985), (Lean(120), 0.0)])
def test_the_memory_of_a_high_momentum_or_a_long_period_does_not_count(algorithm, momentum):
    assert abs(cosines(2, algorithm, 0, momentum, rate=1e-4, steps=1800)[0]) < 0.15


def test_unequal_weights_do_not_count():
    def train(workers):
        weight = [0, 0.3, 1.1][workers.rank]
        return [MeanEstimation(workers, "slowmo", 0, rate=rate, weight=weight).train() for rate in (0.01, 0.0)]

    moving, resting = together(Workers.simulated(3), train)[0]
    assert abs(moving) < 0.15
    assert resting is None


@pytest.mark.parametrize(("size", "preset"), [(1, "lean"), (1, "slowmo"), (2, "allreduce"), (2, "osgp")])
def test_there_is_no_cosine_without_local_steps_from_an_average(size, preset):
    assert cosines(size, preset, skew=1) == [None] * size


@pytest.mark.parametrize("same_engine", [False, True])
def test_the_measurement_starts_again_after_a_resume_and_changes_no_weight(same_engine):
    def train(workers):
        first = MeanEstimation(workers, LocalSGD(12), skew=1)
        first.train(120)
        weights, random = first.p.detach().clone(), first.generator.get_state()
        states = deepcopy([first.engine.shared_state(), first.engine.local_state()])
        assert first.train(180) > 0.5
        expected = first.p.tolist()
        resumed = first if same_engine else MeanEstimation(workers, LocalSGD(12), skew=1)
        resumed.p.data.copy_(weights)
        resumed.generator.set_state(random)
        for state in states:
            resumed.engine.load_state(state)
        assert resumed.train(180) is None
        assert resumed.p.tolist() == expected
        assert resumed.train(120) > 0.5

    with warns(1 if same_engine else 2):
        together(Workers.simulated(2), train)


def train_on_two_nodes(rank):
    workers = Workers.from_world(per_node=2, machine=rank // 2)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("workers", "shards"))["shards"]
    found = []
    for skew in (0, 1):
        shards = DTensor.from_local(torch.linspace(1, 2, 23) + 100 * (rank % 2), mesh, [Shard(0)])
        for options in ({"shard_syncs": True}, {"start": shards}):
            with warns(skew * (rank == 0)):
                found.append(MeanEstimation(workers, "slowmo", skew, **options).train())
    return found


@pytest.mark.processes
def test_replicas_and_shards_within_a_worker_give_the_cosine_of_single_processes():
    with warns(1):
        shuffled, different = (cosines(2, "slowmo", skew)[0] for skew in (0, 1))
    for found in run(4, train_on_two_nodes):
        assert found == pytest.approx([shuffled, shuffled, different, different], abs=1e-3)


class Centre(LightningModule):
    def __init__(self):
        super().__init__()
        self.p = torch.nn.Parameter(torch.zeros(8))

    def training_step(self, batch):
        return (self.p - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def test_the_trainer_logs_the_cosine_once_it_is_known(tmp_path):
    options = {"max_steps": 300, "max_epochs": -1, "log_every_n_steps": 50, "use_distributed_sampler": True}
    strategy, samples = SimulatedStrategy("slowmo", workers=2), torch.randn(600, 8)
    trainer(1, strategy, logger=CSVLogger(tmp_path, "", version=""), **options).fit(Centre(), DataLoader(samples))
    with open(tmp_path / "metrics.csv") as file:
        logged = [row["sync/drift_cosine"] for row in csv.DictReader(file)]
    assert not logged[0]
    assert float(logged[-1]) == strategy.report.drift_cosine


def train_without_rank_0(rank):
    group, control = dist.new_group([1, 2]), dist.new_group([1, 2])
    if rank:
        with warns(1 if rank == 1 else 0):
            MeanEstimation(Workers(group, control), "slowmo", skew=1).train()
    dist.barrier()


@pytest.mark.processes
def test_the_first_process_of_a_subgroup_warns():
    run(3, train_without_rank_0)
