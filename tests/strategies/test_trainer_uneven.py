"""Workers with different numbers of batches, and signals while the model itself communicates: nobody waits for ever."""

import signal
import time

import pytest
import torch
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch.utils.data import DataLoader, IterableDataset

from lightning_slowmo import LocalSGD, SlowMoStrategy, Workers
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer


class Stream(IterableDataset):
    """Batches whose number nobody knows before."""

    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return iter(self.batches)


class Validated(Regression):
    """Counts validations."""

    validations = 0

    def on_validation_end(self):
        self.validations += 1


class Exchanging(Regression):
    """Averages something over all workers in its forward pass; the first one gets SIGTERM in its tenth step."""

    def training_step(self, batch, batch_idx):
        time.sleep(0.01)
        everyones = torch.ones(1)
        torch.distributed.all_reduce(everyones)
        if (batch_idx, self.global_rank) == (10, 0):
            signal.raise_signal(signal.SIGTERM)
        return super().training_step(batch, batch_idx) * everyones / 2


class Scheduled(Regression):
    """Reads the number of steps before the strategy has an engine."""

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Stopping(Validated):
    """Sets should_stop after the seventh step, on some ranks."""

    ranks = (0, 1)

    def on_train_batch_end(self, *_):
        self.trainer.should_stop |= self.global_step == 7 and self.global_rank in self.ranks


KNOWN = {"accumulated": {"accumulate_grad_batches": 2}, "loaded anew": {"reload_dataloaders_every_n_epochs": 1}}


def fit_all(rank):
    found = {}
    batches = list(data(rank, examples=4 * (12, 17)[rank]))
    for name, options in KNOWN.items():
        module = Validated()
        fitting = trainer(2, SlowMoStrategy(LocalSGD(5), timeout=60), max_epochs=2, **options)
        fitting.fit(module, DataLoader(batches, batch_size=None), data(9, 4))
        found[name] = fitting.global_step, module.validations, numbers(module)
    fitting = trainer(2, SlowMoStrategy(LocalSGD(5), timeout=60), max_epochs=2)
    fitting.fit(Scheduled(), DataLoader(batches, batch_size=None))
    found["scheduled"] = fitting.global_step, fitting.lr_scheduler_configs[0].scheduler.total_steps
    for name, ranks in {"all stop": (0, 1), "one stops": (1,)}.items():
        module, fitting = Stopping(), trainer(2, SlowMoStrategy(LocalSGD(5), timeout=60), max_epochs=2)
        module.ranks = ranks
        fitting.fit(module, DataLoader(batches, batch_size=None), data(9, 4))
        found[name] = fitting.global_step, module.validations
    Workers.poll_seconds = 0.1
    fitting = trainer(2, SlowMoStrategy(LocalSGD(1000), timeout=60), max_epochs=1)
    with pytest.raises(SIGTERMException):
        fitting.fit(Exchanging(), DataLoader(batches * 20, batch_size=None))
    found["SIGTERM"] = fitting.global_step
    return found


class Reducing(Validated):
    """Runs a collective of its own at the end of each epoch, and records the epochs' lengths."""

    lengths = ()

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.batches = batch_idx + 1

    def on_train_epoch_end(self):
        torch.distributed.all_reduce(torch.ones(1))
        self.lengths += (self.batches,)


STREAMS = [(5, 20, 20), (20, 6, 7), (7, 7, 7)]


def fit_streams(rank):
    found = []
    for index, lengths in enumerate(STREAMS):
        module, batches = Reducing(batch_norm=True), list(data(rank, examples=4 * lengths[rank]))
        fitting = trainer(3, SlowMoStrategy("lean", timeout=60), max_epochs=2, limit_val_batches=index % 2)
        fitting.fit(module, DataLoader(Stream(batches), batch_size=None), data(9, 4))
        found.append((module.lengths, numbers(module)))
    return found


@pytest.mark.processes
def test_with_streamed_syncs_an_epoch_ends_with_the_longest_stream():
    for lengths, results in zip(STREAMS, zip(*run_trainers(3, fit_streams), strict=True), strict=True):
        epochs, models = zip(*results, strict=True)
        assert models[0] == models[1] == models[2]
        assert epochs == ((max(lengths),) * 2,) * 3


@pytest.mark.processes
def test_workers_with_uneven_data_take_equal_steps_and_stop_together():
    first, second = run_trainers(2, fit_all)
    assert first == second
    assert first["accumulated"][:2] == (18, 2)
    assert first["loaded anew"][:2] == (34, 2)
    assert first["scheduled"] == (34, 34)
    assert (first["all stop"], first["one stops"]) == ((7, 1), (10, 1))
    assert 10 < first["SIGTERM"] < 200
