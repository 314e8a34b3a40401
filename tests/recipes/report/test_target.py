"""The payload of runs, and their steps, bytes and estimated time until a target."""

import csv
from pathlib import Path

import pytest

from lightning_slowmo import SignTopK
from lightning_slowmo.costs.model import costs_on
from recipes.report import summary
from recipes.report.__main__ import default_title, main
from recipes.report.predicted import Network
from recipes.report.runs import PAYLOAD, Group, Problem, Run, read_history
from recipes.report.target import Cost, choose_target
from recipes.storage.record import Record
from tests.recipes.outputs import record
from tests.recipes.small_runs import run_all, train_here

pytestmark = pytest.mark.usefixtures("without_rendering")

LINK = Network(bandwidth=8e6, latency=0.0, step=0.01)
"""One megabyte takes one second."""


def run(accuracies, payloads=(10, 11, 12), **fields):
    """A run of 30 steps that is validated after every tenth."""
    rows = [{"val/accuracy": a, "val/loss": 100 - a, PAYLOAD: p} for a, p in zip(accuracies, payloads, strict=True)]
    fields = {"label": "apmsqueeze", "steps": 30, "payload_mb": payloads[-1], "mb_sent": 500.0} | fields
    return Run(Path(), record(**fields), dict(zip((9, 19, 29), rows, strict=True)))


@pytest.mark.parametrize(("metric", "value"), [("val/accuracy", 90), ("val/loss", 10)])
def test_costs_are_those_at_the_first_validation_that_reaches_the_target(metric, value):
    """Most of the payload is sent in a warm-up, so the average rate would halve the time."""
    group = Group((run([80, 90, 95]), run([91, 85, 95], seed=2), run([70, 80, 89], seed=3)))
    target = choose_target(Problem((group,)), metric, value, LINK)
    step = 0.01 + costs_on("gpu")["apmsqueeze"].per_step(10**6, 1, 1)
    assert target.costs(group) == [Cost(n, mb, pytest.approx(mb + n * step)) for n, mb in ((20, 11), (10, 10))]
    assert summary.target_table(Problem((group,)), target)[1][1::3] == ["15", "2 of 3"]


def test_syncs_are_added_to_a_given_step_time_for_the_runs_device_but_not_to_a_measured_one():
    def seconds(step, accelerator):
        settings = {"trainer.accelerator": accelerator, "strategy._target_": "lightning_slowmo.SimulatedStrategy"}
        return Network(1e18, 0.0, step).seconds_per_step(Group((run([80, 90, 95], settings=settings),)))

    assert seconds(None, "cpu") == pytest.approx(0.04 / 4)
    for device in ("cpu", "gpu"):
        assert seconds(0.01, device) == pytest.approx(0.01 + costs_on(device)["apmsqueeze"].per_step(10**6, 1, 1))


def test_the_default_target_is_the_best_value_that_all_runs_reach():
    problem = Problem((Group((run([80, 92, 91]),)), Group((run([90, 95, 97], label="sgp"),))))
    assert str(choose_target(problem, "val/accuracy", None, LINK)) == "val/accuracy ≥ 92"
    unreached = choose_target(problem, "val/accuracy", 96, LINK)
    assert summary.target_table(problem, unreached)[1][1:] == ["not reached", "–", "–", "0 of 1"]


def test_runs_of_older_versions_have_steps_and_time_but_no_payload():
    group = Group((Run(Path(), record(steps=10), {4: {"val/accuracy": 90.0}}),))
    assert choose_target(Problem((group,)), "val/accuracy", 90, LINK).costs(group) == [
        Cost(5, None, pytest.approx(0.55 + 5 * costs_on("gpu")["slowmo"].per_step(10**6, 12, 12)))
    ]
    assert "MB of payload" not in summary.head(Problem((group,)))


def test_the_payload_leaves_out_control_messages_and_validation_and_continues_after_a_resume(tmp_path):
    sparse_gossip = "strategy=choco_sgd", "strategy.algorithm.compressor.fraction=0.01"
    overrides = [*sparse_gossip, "callbacks=checkpoint", "trainer.workers=4"]
    train_here(tmp_path, *overrides, "trainer.max_epochs=1")
    made = train_here(tmp_path, *overrides, "trainer.max_epochs=2", f"ckpt_path={tmp_path}/checkpoints/last.ckpt")
    message = SignTopK(0.01).payload_bytes([64 * 64, 64, 10 * 64, 10]) / 1e6
    logged = {step: row[PAYLOAD] for step, row in read_history(tmp_path).items() if PAYLOAD in row}
    assert logged == pytest.approx({3: 4 * 2 * message, 7: 8 * 2 * message})
    assert made.payload_mb == pytest.approx(8 * 2 * message)
    assert made.mb_sent > 10 * made.payload_mb


@pytest.mark.processes
def test_a_resume_with_another_strategy_adds_to_the_payload_and_not_to_all_bytes(tmp_path):
    short = "trainer.devices=2", "trainer.limit_train_batches=4"
    first = train_here(tmp_path, "strategy.algorithm.sync_every=3", "callbacks=checkpoint", "trainer.max_epochs=1")
    resume = "trainer.max_epochs=2", f"ckpt_path={tmp_path}/checkpoints/last.ckpt"
    run_all({tmp_path / name: [f"strategy={name}", *short, *resume] for name in ("ddp", "quantized")})
    model = 4 * first.parameters / 1e6
    assert Record.read(tmp_path / "ddp").payload_mb == pytest.approx((1 + 4) * model)  # a sync, then four steps
    assert (1 + 4 / 8) * model < Record.read(tmp_path / "quantized").payload_mb < (1 + 4 / 6) * model


def test_a_report_shows_the_target_and_further_metrics_in_each_format(tmp_path, capsys):
    for name in ("local_sgd", "slowmo"):
        made = train_here(tmp_path / name, f"experiment=digits/{name}", "trainer.max_epochs=1")
    main([str(tmp_path), "--target", "1", "--also", "test/loss", "--step-ms", "5"])
    printed, page = capsys.readouterr().out, (tmp_path / "report/index.html").read_text()
    assert "\n# digits\n" in printed
    for text in (
        "until val/accuracy ≥ 1",
        "predicted seconds, 100 Mbit/s and 0.2 ms",
        "assumes 5 ms",
        "In test/loss: ",
    ):
        assert text in printed
        assert text in page
    with (tmp_path / "report/table.csv").open(newline="") as file:
        _, row = csv.DictReader(file)
    assert (float(row["steps_to_target"]), float(row["test/loss"])) == (4, made.metrics["test/loss"])
    with pytest.raises(SystemExit, match=r"^loss: no run has its final value\. They have: .*test/loss"):
        main([str(tmp_path), "--also", "loss"])
    with pytest.raises(SystemExit, match="--target needs the curve of a metric"):
        main([str(tmp_path), "--target", "1", "--metric", "test/loss"])


def test_a_report_is_titled_by_its_experiment():
    assert default_title([run([1, 2, 3])]) == "digits/slowmo"
    assert default_title([run([1, 2, 3]), run([1, 2, 3], experiment="text/ddp")]) == "digits, text"
