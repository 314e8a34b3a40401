"""The recipes take the same steps as FairScale, fairseq and torch's model averaging."""

import numpy as np
import pytest
import torch

from benchmarks.parity import __main__ as command
from benchmarks.parity import weights
from benchmarks.parity.comparisons import COMPARISONS
from benchmarks.parity.measure import TOLERANCE, agrees, measure
from benchmarks.result_rows import read_rows
from docs.figures import parity

QUICK = "fairscale_slowmo_sgp", "fairseq_slowmo"


def measured(name, **options):
    if missing := COMPARISONS[name].missing_packages():
        pytest.skip(f"{missing[0]} is not installed")
    return measure(name, **options)


@pytest.mark.processes
@pytest.mark.parametrize("name", QUICK)
def test_a_quick_comparison_agrees_and_repeats_its_stored_row(name):
    row = measured(name, only_aligned=True)
    assert row["aligned"] < TOLERANCE
    assert row["moved"] > 10_000 * TOLERANCE
    assert row["epochs"] > 2
    for figure in ("steps", "moved", "val_loss"):
        assert row[figure] == pytest.approx(parity.latest()[name][figure], rel=1e-4), figure


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", COMPARISONS)
def test_a_comparison_agrees_once_its_conventions_are_aligned(name):
    row = measured(name)
    assert agrees(row), row
    if COMPARISONS[name].conventions:
        assert min([row["released"], *row.get("effects", {}).values()]) > TOLERANCE
    if name == "fairseq_allreduce":
        assert row["val_loss"] == pytest.approx(row["their_val_loss"], abs=5e-4)  # fairseq logs three decimals
    if name == "fairseq_generate":
        assert 10 < row["bleu"] < 99  # an untrained or a perfect model would hide a difference in the search


def record(folder, models):
    folder.mkdir()
    for rank, own in enumerate(models):
        recorder = weights.Recorder(folder, rank, every=1)
        for model in own:
            recorder.before_update(torch.tensor(model).split(2))
    return folder


@pytest.mark.parametrize("error", [1e-8, np.nan])
@pytest.mark.parametrize("place", [(0, 0, 0), (1, 1, 2), (1, 2, 4)])
def test_one_wrong_weight_of_any_rank_and_update_is_a_disagreement(place, error, tmp_path, monkeypatch):
    monkeypatch.setattr(weights, "CHUNK", 4)
    models = np.random.default_rng(0).normal(size=(2, 3, 5))
    ours = record(tmp_path / "ours", models)
    assert weights.largest_difference(ours, ours, processes=2) == 0
    models[place] += error
    assert not agrees({"aligned": weights.largest_difference(ours, record(tmp_path / "theirs", models), processes=2)})


def test_runs_of_different_lengths_are_refused(tmp_path):
    long, short = (record(tmp_path / str(steps), np.ones((1, steps, 5))) for steps in (3, 2))
    with pytest.raises(ValueError, match="15 and 10 weights"):
        weights.largest_difference(long, short, processes=1)


def test_the_command_prints_and_stores_a_row_that_disagrees_and_then_fails(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(command, "preload", lambda _: None)  # other tests use the fork server
    monkeypatch.setattr(command, "measure", lambda _: {"steps": 40, "moved": 1.5, "aligned": 2e-9, "released": 0.25})
    with pytest.raises(SystemExit, match="differ by 1e-09 or more in torch_post_local"):
        command.main(["torch_post_local", "--out", str(tmp_path / "rows.jsonl")])
    assert "|torch_post_local|40|1.5|2e-9|0.25|" in capsys.readouterr().out.replace(" ", "")
    assert [row["aligned"] for row in read_rows(tmp_path / "rows.jsonl")] == [2e-9]


def test_a_missing_program_is_left_out_with_a_notice_unless_it_is_asked_for(monkeypatch, capsys):
    monkeypatch.setattr("benchmarks.parity.comparisons.find_spec", lambda package: package != "fairscale")
    names = command.parse([]).names
    assert "fairseq_bmuf" in names
    assert not {"fairscale_sgp", "fairseq_slowmo"} & set(names)
    assert "with fairscale are left out" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        command.parse(["fairseq_slowmo"])
    assert "need fairscale: run `make setup`" in capsys.readouterr().err
