"""Runs log what the SlowMo paper reports: the loss averaged over workers and over the epoch, and the learning rate."""

from statistics import fmean

import pytest
import torch

from lightning_slowmo import SimulatedStrategy
from recipes.report.runs import read_history
from recipes.training.callbacks import EPOCH_LOSS, EpochLoss, NativeConvolutions
from tests.harness import run_trainers
from tests.recipes.small_runs import train_here
from tests.strategies.models import Regression, data, trainer


class Recording(Regression):
    def on_train_epoch_start(self):
        self.losses, self.used_onednn = [], set()

    def training_step(self, batch, index):
        self.losses.append((loss := self.loss(batch)).item())
        self.used_onednn.add(torch.backends.mkldnn.enabled)
        return loss


def last_epoch(rank, processes, strategy):
    fitting = trainer(processes, strategy, callbacks=[EpochLoss()], accumulate_grad_batches=2)
    fitting.fit(module := Recording(), data(rank))
    return float(fitting.callback_metrics[EPOCH_LOSS]), module.losses


def test_the_epoch_loss_is_the_mean_over_all_simulated_workers():
    logged, losses = last_epoch(0, 1, SimulatedStrategy("slowmo", 4))
    assert len(losses) == 8
    assert logged == pytest.approx(fmean(losses))


@pytest.mark.processes
def test_the_epoch_loss_is_the_mean_over_all_processes():
    (logged, losses), (_, others) = run_trainers(2, last_epoch, 2, "slowmo")
    assert logged == pytest.approx(fmean([*losses, *others]))


def test_the_logged_learning_rate_follows_the_schedule(tmp_path):
    schedule = "schedule=milestones", "schedule.warmup_epochs=0", "optimizer.lr=0.1"
    train_here(tmp_path, *schedule, "trainer.max_epochs=1", "trainer.log_every_n_steps=1")
    history = read_history(tmp_path)
    assert [history[step]["train/lr"] for step in range(4)] == pytest.approx([0.1, 0.1, 0.01, 0.001])


def test_onednn_is_off_only_during_training_steps():
    trainer(1, "auto", callbacks=[NativeConvolutions()]).fit(module := Recording(), data(0))
    assert module.used_onednn == {False}
    assert torch.backends.mkldnn.enabled
