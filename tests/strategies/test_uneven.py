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


KNOWN = {"accumulated": {"accumulate_grad_batches": 2}, "loaded anew": {"reload_dataloaders_every_n_epochs": 1}}


def fit_all(rank):
    found = {}
    batches = list(data(rank, examples=4 * (12, 17)[rank]))
    for name, options in KNOWN.items():
        module = Validated()
        fitting = trainer(2, SlowMoStrategy(LocalSGD(5), timeout=60), max_epochs=3, **options)
        fitting.fit(module, DataLoader(batches, batch_size=None), data(9))
        found[name] = fitting.global_step, module.validations, numbers(module)
    for name, own in {"streams": batches, "an empty stream": batches * (1 - rank)}.items():
        module = Validated()
        fitting = trainer(2, SlowMoStrategy(LocalSGD(5), timeout=60), max_epochs=2)
        fitting.fit(module, DataLoader(Stream(own), batch_size=None), data(9))
        found[name] = fitting.global_step, module.validations, numbers(module)
    Workers.poll_seconds = 0.1
    fitting = trainer(2, SlowMoStrategy(LocalSGD(1000), timeout=60), max_epochs=1)
    with pytest.raises(SIGTERMException):
        fitting.fit(Exchanging(), DataLoader(batches * 20, batch_size=None))
    found["SIGTERM"] = fitting.global_step
    return found


@pytest.mark.processes
def test_all_take_as_many_steps_and_stop_together():
    first, second = run_trainers(2, fit_all)
    assert first.pop("streams")[1:] == second.pop("streams")[1:]  # the longer one may get some steps further
    assert first == second
    assert first["accumulated"][:2] == (18, 3)
    assert first["loaded anew"][:2] == (36, 3)
    assert first["an empty stream"][:2] == (0, 0)
    assert 10 < first["SIGTERM"] < 200
