"""What is logged at each sync, and that the totals are their sum."""

import csv
import warnings

import pytest
from lightning.pytorch.loggers import CSVLogger

from lightning_slowmo import LocalSGD, SimulatedStrategy, SlowMo, SlowMoStrategy, SyncReport
from lightning_slowmo.strategies.base import describe
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, trainer

NAMES = ["bytes_sent", "bytes_received", "seconds", "count", "drift", "skipped"]


def train(rank, folder):
    reports = []
    for name, options in (("logged", {}), ("silent", {"log_syncs": False})):
        strategy = SlowMoStrategy(SlowMo(LocalSGD(5), sync_every=10), **options)
        logger = CSVLogger(folder, name, version="")
        fitting = trainer(2, strategy, logger=logger, max_steps=23, max_epochs=-1, log_every_n_steps=1000)
        fitting.fit(Regression(), data(rank))
        reports.append(vars(fitting.strategy.report))
    return reports


@pytest.fixture(scope="module")
def logged(tmp_path_factory):
    folder = tmp_path_factory.mktemp("metrics")
    (report, silent), _ = run_trainers(2, train, str(folder))
    with open(folder / "logged" / "metrics.csv") as file:
        rows = [row for row in csv.DictReader(file) if row["sync/count"]]
    return folder, rows, report, silent


@pytest.mark.processes
def test_each_sync_logs_all_metrics_at_its_step(logged):
    _, rows, _, _ = logged
    # Loggers count from 0, as for Lightning's own metrics of a step: the fifth step is step 4.
    assert [int(row["step"]) for row in rows] == [4, 9, 14, 19]
    assert [float(row["sync/count"]) for row in rows] == [1, 2, 3, 4]
    for row in rows:
        values = {name: float(row[f"sync/{name}"]) for name in NAMES}
        numel = sum(parameter.numel() for parameter in Regression().parameters())
        assert values["bytes_sent"] == values["bytes_received"]
        assert 0 < values["bytes_sent"] - numel * 4 < 500  # the rest tells who syncs, and why
        assert 0 < values["seconds"] < 10
        assert 0 < values["drift"] < 1
        assert values["skipped"] == 0


@pytest.mark.processes
def test_the_report_after_fit_is_the_sum_of_what_was_logged(logged):
    _, rows, report, _ = logged
    assert report["count"] == len(rows)
    for name in ("skipped", "seconds"):
        assert report[name] == pytest.approx(sum(float(row[f"sync/{name}"]) for row in rows)), name
    for name in ("bytes_sent", "bytes_received"):  # the mean with which training ends comes after the last sync
        last = report[name] - sum(float(row[f"sync/{name}"]) for row in rows)
        assert 0 < last - sum(p.nbytes for p in Regression().parameters()) < 500, name
    assert report["drift"] == pytest.approx(float(rows[-1]["sync/drift"]))


def test_simulated_workers_log_each_sync_once(tmp_path):
    logger = CSVLogger(tmp_path, "logged", version="")
    strategy = SimulatedStrategy(LocalSGD(5), workers=3)
    fitting = trainer(1, strategy, logger=logger, max_steps=20, max_epochs=-1, log_every_n_steps=1000)
    fitting.fit(Regression(), data(0))
    with open(tmp_path / "logged" / "metrics.csv") as file:
        rows = [row for row in csv.DictReader(file) if row["sync/count"]]
    assert [int(row["step"]) for row in rows] == [4, 9, 14, 19]
    assert len(rows) == strategy.report.count


@pytest.mark.processes
def test_log_syncs_false_logs_nothing_and_counts_all_the_same(logged):
    folder, _, report, silent = logged
    assert "sync/" not in "".join(path.read_text() for path in folder.glob("silent/*.csv"))
    assert (silent["count"], silent["bytes_sent"]) == (report["count"], report["bytes_sent"])


def test_a_line_says_what_was_counted():
    report = SyncReport(bytes_sent=2_500_000, seconds=0.5, count=1, largest_drift=0.1234)
    assert describe(report, 900, 2.0) == (
        "1 sync, 2.5 MB sent per worker (DDP would have sent 0.0009), 25 % of the time in syncs, largest drift 0.12"
    )


def test_the_largest_drift_is_that_of_all_syncs():
    total = SyncReport(count=0)
    for drift in (0.1, 0.4, 0.2):
        total = total + SyncReport(drift=drift)
    assert (total.drift, total.largest_drift, total.count) == (0.2, 0.4, 3)


def short(rank):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer(2, "diloco").fit(Regression(), data(rank))
    return sum("This fit has 16 steps and sync_every is 500" in str(warning.message) for warning in caught)


@pytest.mark.processes
def test_a_fit_that_is_shorter_than_a_period_gives_one_warning():
    assert run_trainers(2, short) == [1, 0]
