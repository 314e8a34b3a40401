"""The report of a user's own method: its predicted time, and the row with which it is compared."""

import csv
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from recipes.report import summary
from recipes.report.__main__ import main
from recipes.report.predicted import Network
from recipes.report.runs import Group, Problem, Run
from recipes.storage.record import Record
from tests.recipes.outputs import record
from tests.recipes.small_runs import train_here

pytestmark = pytest.mark.usefixtures("without_rendering")

OWN = record(label="mine", experiment=None, steps_per_sync=5.0, messages_per_sync=2, overlap_steps=0, mb_sent=0.01)
"""Ten steps of 10 ms per worker, each of which sends 1,000 bytes."""

METHOD = """
from dataclasses import dataclass

from lightning_slowmo import LocalSGD

@dataclass(frozen=True)
class Chatty(LocalSGD):
    def messages(self, workers):
        return 7, 1
"""


def problem_of(*records):
    return Problem(tuple(Group((Run(Path(), each, {}),)) for each in records))


def seconds(network, own):
    return network.seconds_per_step(*problem_of(own).groups)


def test_the_time_of_an_own_method_follows_from_its_bytes_messages_and_overlap():
    assert seconds(Network(8e5, 0.0), OWN) == pytest.approx(0.01 + 0.01)
    assert seconds(Network(8e5, 0.0, step=0.03), OWN) == pytest.approx(0.03 + 0.01)
    assert seconds(Network(8e5, 0.005), OWN) == pytest.approx(0.02 + (2 + 1) * 0.005 / 5)  # and a control message
    assert seconds(Network(8e5, 0.0), replace(OWN, overlap_steps=2)) == pytest.approx(0.02 - 2 * 0.01 / 5)


def test_a_preset_with_the_users_compressor_is_predicted_from_its_own_exchanges():
    network, preset = Network(8e5, 0.005), replace(OWN, label="diloco")
    edited = replace(preset, code={"strategy.algorithm.compressor": "0123abcd"})
    assert seconds(network, edited) == seconds(network, OWN) != seconds(network, preset)


def test_rows_with_the_same_model_and_batch_share_the_step_time_of_the_fastest(tmp_path):
    simulated = {"strategy._target_": "lightning_slowmo.SimulatedStrategy", "data.batch_size": 16}
    rows = {
        "noisy": (80.0, {"optimizer.lr": 0.3, "data.dirichlet": 0.1}),
        "quick": (40.0, {}),
        "larger_batch": (120.0, {"data.batch_size": 64}),
        "wider": (160.0, {"model.width": 8}),
    }
    for label, (ms, settings) in rows.items():
        replace(OWN, label=label, ms_per_step=ms, settings=simulated | settings).write(tmp_path / label)

    def predicted(*options):
        main([str(tmp_path), "--bandwidth", "0.8mbit", "--latency", "0ms", *options])
        lines = csv.DictReader((tmp_path / "report/table.csv").read_text().splitlines())
        return {line["run"]: float(line["predicted_ms_per_step"]) for line in lines}

    assert predicted() == pytest.approx({"noisy": 20, "quick": 20, "larger_batch": 40, "wider": 50})
    assert predicted("--row", "noisy") == pytest.approx({"noisy": 20})


def test_a_compressed_all_reduce_is_predicted_from_its_own_exchanges():
    settings = {"strategy._target_": "lightning_slowmo.SimulatedStrategy"}
    network, plain = Network(8e5, 0.005), replace(OWN, label="allreduce", settings=settings)
    compressed = replace(plain, settings=settings | {"strategy.algorithm.compressor._target_": "lightning_slowmo.TopK"})
    assert seconds(network, compressed) == seconds(network, OWN) != seconds(network, plain)


@pytest.mark.parametrize(
    ("step", "changed", "sentence"),
    [
        (None, {}, None),
        (0.01, {}, "The predicted time of mine follows from the counted bytes, and lacks the syncs' computation."),
        (None, {"overrides": []}, "The time of slowmo, mine is predicted only with --step-ms"),
        (None, {"steps_per_sync": None}, "The time of mine is not predicted, because the records do not describe"),
    ],
)
def test_a_missing_or_partial_prediction_is_explained(step, changed, sentence):
    problem = problem_of(record(**changed), replace(OWN, **changed))
    lines = summary.prediction_lines(problem, Network(1e8, 0.0, step))
    assert [line[: len(sentence)] for line in lines] == ([sentence] if sentence else [])


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """Runs of DDP, of Local SGD, and of a subclass in the user's module."""
    folder = tmp_path_factory.mktemp("outputs")
    (folder / "chatty_method.py").write_text(METHOD)
    own = "strategy.algorithm._target_=chatty_method.Chatty", "strategy.algorithm.sync_every=4"
    runs = {"ddp": ["strategy=ddp"], "local": ["strategy=local_sgd"], "own": ["strategy=local_sgd", *own]}
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        for name, overrides in runs.items():
            train_here(folder / name, *overrides, "trainer.max_epochs=3")
        del sys.modules["chatty_method"]
    return folder


def test_a_run_records_the_exchanges_of_its_algorithm(outputs):
    own = Record.read(outputs / "own")
    assert (own.steps, own.steps_per_sync, own.messages_per_sync, own.overlap_steps) == (12, 4, 7, 0)


def test_the_baseline_is_the_first_row_and_all_differences_are_to_it(outputs, tmp_path):
    name = "local_sgd, sync_every=12"
    main([str(outputs), "--out", str(tmp_path), "--baseline", name])
    with (tmp_path / "table.csv").open() as file:
        first, *others = csv.DictReader(file)
    assert (first["run"], first["difference"], others[0]["run"]) == (name, "", "ddp")
    for row in others:
        assert float(row["difference"]) == pytest.approx(float(row["mean"]) - float(first["mean"]))
    assert f"vs. {name}" in (tmp_path / "index.html").read_text()


def test_a_ranking_keeps_the_differences_to_a_chosen_baseline():
    problem = problem_of(record(), OWN)
    assert "vs. slowmo" not in summary._ranking(problem)[0]
    assert "vs. mine" in summary._ranking(problem.with_baseline("mine"))[0]


def test_an_unknown_baseline_is_an_error_with_the_rows(outputs, tmp_path):
    with pytest.raises(SystemExit, match=r"--baseline 'dpp' is no row of this report: choose from 'ddp', 'local_sgd, "):
        main([str(outputs), "--out", str(tmp_path), "--baseline", "dpp"])
