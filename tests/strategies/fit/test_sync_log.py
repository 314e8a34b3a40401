"""The syncs' metrics follow ``log_every_n_steps``, and their sums are the totals."""

import csv
import logging
import warnings
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger

from lightning_slowmo import LocalSGD, SimulatedStrategy, SlowMo, SlowMoStrategy, SyncReport
from lightning_slowmo.strategies.fit.sync_log import describe
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, trainer

SUMS = ["bytes_sent", "bytes_received", "payload_bytes", "seconds", "skipped"]
MODEL_BYTES = sum(p.nbytes for p in Regression().parameters())


def train(rank, folder):
    reports = []
    for name, options in (("logged", {}), ("silent", {"log_syncs": False})):
        strategy = SlowMoStrategy(SlowMo(LocalSGD(5), sync_every=10), **options)
        logger = CSVLogger(folder, name, version="")
        fitting = trainer(2, strategy, logger=logger, max_steps=23, max_epochs=-1, log_every_n_steps=1)
        fitting.fit(Regression(), data(rank))
        reports.append(vars(fitting.strategy.report))
    return reports


@pytest.fixture(scope="module")
def logged(tmp_path_factory):
    folder = tmp_path_factory.mktemp("metrics")
    (report, silent), _ = run_trainers(2, train, str(folder))
    return folder, rows_in(folder), report, silent


def rows_in(folder):
    with open(folder / "logged" / "metrics.csv") as file:
        return [row for row in csv.DictReader(file) if row["sync/count"]]


def assert_sums(rows, report):
    for name in SUMS:
        assert report[name] == pytest.approx(sum(float(row[f"sync/{name}"]) for row in rows), rel=1e-12), name
    assert [report["count"], report["drift"]] == [float(rows[-1][f"sync/{name}"]) for name in ("count", "drift")]


@pytest.mark.processes
def test_with_logs_at_every_step_each_sync_is_logged_at_its_step(logged):
    *rows, final_average = logged[1]
    # Loggers count from 0, as for Lightning's own metrics of a step: the fifth step is step 4.
    assert [int(row["step"]) for row in (*rows, final_average)] == [4, 9, 14, 19, 22]
    assert [float(row["sync/count"]) for row in rows] == [1, 2, 3, 4]
    for row in rows:
        values = {name: float(row[f"sync/{name}"]) for name in (*SUMS, "drift")}
        assert values["bytes_sent"] == values["bytes_received"] > values["payload_bytes"] == MODEL_BYTES
        assert 0 < values["seconds"] < 10
        assert 0 < values["drift"] < 1
        assert values["skipped"] == 0


@pytest.mark.processes
def test_the_report_after_fit_is_the_sum_of_what_was_logged(logged):
    _, rows, report, _ = logged
    assert_sums(rows, report)


@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize(("every", "steps"), [(2, [3, 5, 9, 11, 15, 17, 19]), (8, [7, 15, 19]), (1000, [19])])
def test_syncs_between_two_logging_steps_are_added_up(tmp_path, every, steps, accumulation):
    strategy = SimulatedStrategy(LocalSGD(3), workers=2)
    options = {"log_every_n_steps": every, "accumulate_grad_batches": accumulation, "max_steps": 20, "max_epochs": -1}
    trainer(1, strategy, logger=CSVLogger(tmp_path, "logged", version=""), **options).fit(Regression(), data(0))
    rows = rows_in(tmp_path)
    assert [int(row["step"]) for row in rows] == steps
    assert [float(row["sync/count"]) for row in rows] == [(step + 1) // 3 for step in steps]
    assert_sums(rows, vars(strategy.report))


@pytest.mark.processes
def test_log_syncs_false_logs_nothing_and_still_counts(logged):
    folder, _, report, silent = logged
    assert "sync/" not in "".join(path.read_text() for path in folder.glob("silent/*.csv"))
    assert (silent["count"], silent["bytes_sent"]) == (report["count"], report["bytes_sent"])


def test_the_summary_line_has_syncs_bytes_time_and_drift():
    report = SyncReport(bytes_sent=2_500_000, seconds=0.5, count=1, largest_drift=0.1234)
    assert describe(report, 900, 2.0) == (
        "1 sync, 2.5 MB sent per worker (DDP would have sent 0.0009), 25 % of the time in syncs, largest drift 0.12"
    )


def summaries(rank):
    with patch.object(logging.getLogger("lightning.pytorch"), "info") as info:
        for preset in ("slowmo", "lean"):
            trainer(2, preset, max_steps=6).fit(Regression(), data(rank))
    return [call.args[0] for call in info.call_args_list]


@pytest.mark.processes
def test_the_summary_explains_a_fit_without_a_sync_and_syncs_of_fragments():
    lines, _ = run_trainers(2, summaries)
    slowmo, lean = (line for line in lines if "MB sent" in line)
    assert "the fit ended before its first sync" in slowmo
    assert "drift" not in slowmo
    assert "3 syncs (each of one fragment, at the end 1/3 of the model)" in lean


def test_the_largest_drift_is_that_of_all_syncs():
    total = SyncReport(count=0)
    for drift in (0.1, 0.4, 0.2):
        total = total + SyncReport(drift=drift)
    assert (total.drift, total.largest_drift, total.count) == (0.2, 0.4, 3)


def short(rank):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer(2, "diloco").fit(Regression(), data(rank))
    return sum("This fit has 16 steps and sync_every is 30" in str(warning.message) for warning in caught)


@pytest.mark.processes
def test_a_fit_that_is_shorter_than_a_period_gives_one_warning():
    assert run_trainers(2, short) == [1, 0]


class PartlyOptimized(Regression):
    def configure_optimizers(self):
        return torch.optim.SGD(self.net[-1].parameters(), 0.05)


def log_of_partly_optimized(rank):
    with patch.object(logging.getLogger("lightning.pytorch"), "info") as info:
        for name in ("slowmo", "quantized"):
            trainer(2, name, max_steps=5).fit(PartlyOptimized(), data(rank))
    return str(info.call_args_list)


@pytest.mark.processes
def test_ddps_volume_includes_the_gradients_that_no_optimizer_uses():
    assert run_trainers(2, log_of_partly_optimized)[0].count(f"(DDP would have sent {5 * MODEL_BYTES / 1e6:.3g})") == 2
