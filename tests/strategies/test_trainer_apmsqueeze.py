"""When APMSqueeze freezes the second moment under a Trainer, what it says about it, and how it resumes."""

import csv
import logging
from functools import partial

import pytest
import torch
from lightning import LightningModule
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.loggers import CSVLogger
from lightning_utilities.core import rank_zero
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from lightning_slowmo import APMSqueeze, SimulatedStrategy
from tests.strategies.models import Regression, data, numbers, trainer
from tests.strategies.simulated_fits import SaveAt

pytestmark = pytest.mark.filterwarnings("error:APMSqueeze")


class Scheduled(LightningModule):
    """Adam with a scheduler. With beta2 = 0.5 the second moment is checked for stability every other step."""

    def __init__(self, scheduler=None, interval="step", beta2=0.999, lr=0.01):
        super().__init__()
        self.regression = Regression(hidden=64)
        self.scheduler, self.interval, self.beta2, self.lr = scheduler, interval, beta2, lr

    def training_step(self, batch, batch_idx):
        return self.regression.loss(batch)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.lr, betas=(0.9, self.beta2))
        if self.scheduler is None:
            return optimizer
        schedule = {"scheduler": self.scheduler(optimizer), "interval": self.interval}
        return {"optimizer": optimizer, "lr_scheduler": schedule}


class UncompressedSteps(Callback):
    """Finds the last step that has sent at least half as many bytes as all gradients have."""

    last = payload = 0

    def on_train_batch_end(self, trainer, module, *_):
        before, self.payload = self.payload, trainer.strategy.report.payload_bytes
        if self.payload - before > sum(p.nbytes for p in module.parameters()) / 2:
            self.last = trainer.global_step


def fit(module, algorithm="apmsqueeze", callbacks=(), resume=None, **length):
    """Return the last uncompressed step. An epoch has 8 equal batches per worker, so the gradients are steady."""
    steps, batches = UncompressedSteps(), DataLoader(16 * [next(iter(data(0)))], batch_size=None)
    options = {"max_epochs": -1, "callbacks": [steps, *callbacks], "limit_val_batches": 0} | length
    trainer(1, SimulatedStrategy(algorithm, workers=2), **options).fit(module, batches, ckpt_path=resume)
    return steps.last


def rise(steps, then=lambda _: 1.0):
    return partial(lr_scheduler.LambdaLR, lr_lambda=lambda t: (t + 1) / steps if t < steps else then(steps / (t + 1)))


@pytest.mark.parametrize(
    "length",
    [
        {"max_steps": 24},
        {"max_epochs": 3},
        {"max_epochs": 3, "max_steps": 1000},
        {"max_epochs": 100, "max_steps": 24},
        {"max_epochs": 8, "accumulate_grad_batches": 3},
        {"max_epochs": 6, "limit_train_batches": 4},
    ],
    ids=str,
)
def test_the_warm_up_takes_a_quarter_of_the_run_however_its_length_is_given(length):
    assert fit(Scheduled(), **length) == 6


@pytest.mark.parametrize("beta2", [0.5, 0.999], ids=["stable", "overdue"])
@pytest.mark.parametrize(
    ("scheduler", "interval", "peak", "latest"),
    [
        (rise(20, then=lambda x: x**0.5), "step", 20, 21),
        (rise(20), "step", 20, 22),
        (partial(lr_scheduler.OneCycleLR, max_lr=1e-6, total_steps=40, pct_start=0.5), "step", 20, 21),
        (rise(3), "epoch", 17, 29),
        (partial(lr_scheduler.ConstantLR, total_iters=1), "epoch", 9, 21),
    ],
    ids=["inverse square root", "constant", "one cycle", "by epoch", "one stair"],
)
def test_the_automatic_freeze_waits_until_the_rate_has_stopped_rising(scheduler, interval, peak, latest, beta2):
    assert peak <= fit(Scheduled(scheduler, interval, beta2, lr=1e-6), max_steps=40) <= latest


def test_a_falling_rate_does_not_delay_the_freeze():
    assert fit(Scheduled(partial(lr_scheduler.CosineAnnealingLR, T_max=24)), max_steps=24) == 6


@pytest.mark.parametrize(("interval", "steps"), [("step", 20), ("epoch", 2)])
def test_an_explicit_freeze_while_the_rate_rises_gets_one_warning(interval, steps):
    with pytest.warns(UserWarning, match="after step 5, but the learning rate is still rising") as caught:
        assert fit(Scheduled(rise(steps), interval), APMSqueeze(5), max_steps=12) == 5
    assert sum("APMSqueeze" in str(each.message) for each in caught) == 1


def test_an_explicit_freeze_at_the_peak_gets_no_warning_even_if_the_rate_restarts():
    assert fit(Scheduled(rise(5)), APMSqueeze(5), max_steps=12) == 5
    assert fit(Scheduled(partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=8)), APMSqueeze(5), max_steps=12) == 5


@pytest.mark.parametrize(
    ("algorithm", "cause"), [(APMSqueeze(), "rate had not reached its peak"), (APMSqueeze(50), "had not ended")]
)
def test_a_run_that_never_compresses_ends_with_a_warning(algorithm, cause):
    with pytest.warns(UserWarning, match=f"never compressed: after 12 steps .*{cause}.* Set warmup_steps"):
        assert fit(Scheduled(rise(20)), algorithm, max_steps=12) == 12


def test_the_step_of_the_freeze_is_printed_once_and_logged(tmp_path, caplog):
    rank_zero.log.addHandler(caplog.handler)
    try:
        with caplog.at_level(logging.INFO, rank_zero.log.name):
            fit(Scheduled(), max_steps=12, logger=CSVLogger(tmp_path, "", ""), log_every_n_steps=2)
    finally:
        rank_zero.log.removeHandler(caplog.handler)
    assert len({record for record in caplog.records if "second moment after step 3," in record.message}) == 1
    rows = csv.DictReader((tmp_path / "metrics.csv").read_text().splitlines())
    assert [row["sync/freeze_step"] for row in rows][:3] == ["", "3", "3"]


SAVED_AT = 12, 24, 29, 32


@pytest.fixture(scope="module")
def whole_run(tmp_path_factory):
    """The folder of a run's checkpoints, and its last weights."""
    folder, module = tmp_path_factory.mktemp("whole"), Scheduled(rise(3), "epoch")
    assert fit(module, callbacks=[SaveAt(folder / f"{step}.ckpt", step) for step in SAVED_AT], max_steps=36) == 29
    return folder, numbers(module)


@pytest.mark.parametrize("saved_at", SAVED_AT)
def test_a_resumed_run_freezes_at_the_same_step(whole_run, saved_at):
    (folder, expected), resumed = whole_run, Scheduled(rise(3), "epoch")
    fit(resumed, resume=folder / f"{saved_at}.ckpt", max_steps=36)
    assert numbers(resumed) == expected


WORDS = torch.multinomial(torch.arange(1.0, 1001) ** -1.2, 9600, True, generator=torch.Generator().manual_seed(0))


class WordFrequencies(Regression):
    """Learns very unequal frequencies, with which the residuals grow to many steps' worth of momentum."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Embedding(1, 48), torch.nn.LayerNorm(48), torch.nn.Linear(48, 1000))
        self.losses = []

    def loss(self, words):
        return -self.net(torch.tensor(0)).log_softmax(0)[words].mean()

    def on_train_batch_start(self, *_):
        self.losses.append(self.loss(WORDS).item())

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1e-3)


@pytest.mark.filterwarnings("ignore:.*from the averaged model")
@pytest.mark.parametrize(("workers", "save_worker_state"), [(3, True), (2, False)])
def test_a_resume_without_the_residuals_does_not_raise_the_loss(workers, save_worker_state, tmp_path):
    def losses(workers, steps, resume=None, callbacks=()):
        module = WordFrequencies()
        strategy = SimulatedStrategy(APMSqueeze(25), workers=workers, save_worker_state=save_worker_state)
        fitted = trainer(1, strategy, max_steps=steps, limit_val_batches=0, callbacks=[*callbacks])
        fitted.fit(module, DataLoader(WORDS, batch_size=80), ckpt_path=resume)
        return module.losses

    uninterrupted = losses(2, 80, callbacks=[SaveAt(tmp_path / "saved.ckpt", 60)])[60:]
    resumed = losses(workers, 80, resume=tmp_path / "saved.ckpt")
    assert max(resumed) == resumed[0] == uninterrupted[0]
    assert resumed[-1] <= uninterrupted[-1]
