"""DQ-SGD under a Trainer, from which it takes the length of the run."""

import csv
from dataclasses import replace

import pytest
from lightning.pytorch.loggers import CSVLogger

from lightning_slowmo import DQSGD, SlowMoStrategy
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer
from tests.strategies.simulated_fits import SaveAt

CONFIG = DQSGD(tolerance=0.05, contraction=0.5)


def train_and_resume(rank, folder):
    """Return the models of a run of 16 steps, of one that is told that length, and of one that resumes the first."""

    def fit(algorithm, resume=None, **options):
        module = Regression(momentum=0.5)
        trainer(2, SlowMoStrategy(algorithm), **options).fit(module, data(rank), ckpt_path=resume)
        return numbers(module)

    saved = f"{folder}/saved.ckpt"
    whole = fit(CONFIG, callbacks=[SaveAt(saved, 8)], logger=CSVLogger(folder, "", ""), log_every_n_steps=1)
    return whole, fit(replace(CONFIG, total_steps=16)), fit("dq_sgd", saved)


@pytest.mark.processes
def test_the_bits_rise_towards_the_trainers_last_step_and_a_resume_is_exact(tmp_path):
    (whole, told, resumed), other = run_trainers(2, train_and_resume, str(tmp_path))
    assert whole == told == resumed
    assert other == (whole, whole, whole)
    with (tmp_path / "metrics.csv").open() as file:
        bits = [float(row["sync/bits"]) for row in csv.DictReader(file) if row["sync/bits"]]
    assert max(bits[:3]) < min(bits[-3:])
