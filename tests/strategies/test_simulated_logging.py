"""Simulated workers log in every hook in which processes can, also after a collective has switched the worker."""

from collections import Counter

import pytest
import torch

from lightning_slowmo import LocalSGD, SimulatedStrategy
from tests.strategies.models import Regression, data, trainer

WORKERS, STEPS = 3, 4
ALGORITHMS = [LocalSGD(sync_every=2), "lean", "allreduce", "quantized", "sgp"]


class Logging(Regression):
    """Logs the worker's rank in hooks. Those that change the weights are repeated for each worker."""

    def __init__(self):
        super().__init__()
        self.calls = Counter()

    def note(self, name, shrink=False):
        self.calls[name] += 1
        self.log(name, float(self.trainer.strategy.active_worker), on_step=False, on_epoch=True, batch_size=1)
        if shrink:
            with torch.no_grad():
                next(self.parameters()).mul_(0.999)

    def on_train_batch_start(self, *_):
        self.note("batch start", shrink=True)

    def on_after_backward(self):
        self.note("after backward")

    def on_before_optimizer_step(self, _):
        self.note("before step")

    def optimizer_step(self, *arguments):
        super().optimizer_step(*arguments)
        self.note("after step")

    def on_train_batch_end(self, *_):
        self.note("batch end", shrink=True)


class ManualLogging(Logging):
    def __init__(self):
        super().__init__()
        self.automatic_optimization, self.global_steps = False, []

    def training_step(self, batch, index):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()
        self.note("after step")
        self.global_steps.append(self.global_step)


def fit(module, algorithm):
    fitting = trainer(1, SimulatedStrategy(algorithm, WORKERS), max_epochs=1)
    fitting.fit(module, data(0, 4 * WORKERS * STEPS))
    return fitting.callback_metrics


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("kind", [Logging, ManualLogging])
def test_every_worker_logs_in_every_hook_of_a_step(kind, algorithm):
    module = kind()
    metrics = fit(module, algorithm)
    for name in ("batch start", "after backward", "before step", "after step", "batch end"):
        assert module.calls[name] == WORKERS * STEPS
        assert metrics[name] == (WORKERS - 1) / 2
    assert module._current_fx_name is None


def test_every_worker_counts_its_manual_steps():
    module = ManualLogging()
    fit(module, LocalSGD(sync_every=2))
    assert Counter(module.global_steps) == dict.fromkeys(range(1, STEPS + 1), WORKERS)
