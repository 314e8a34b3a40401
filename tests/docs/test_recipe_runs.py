"""A report's rows reach the generated tables, and replace no published run."""

import json
import shutil
from dataclasses import replace

import pytest

from benchmarks import recipe_rows
from benchmarks.result_rows import append_row, read_rows
from docs.figures import accuracy, papers, recipe_runs, tables
from recipes.configuration.composition import settings_of
from recipes.configuration.tables import composed
from recipes.report import __main__ as report
from recipes.storage.record import Record
from tests.docs.pages import unpadded
from tests.recipes.data import write_tree
from tests.recipes.small_runs import train_here

ORIGINAL = {"classes": 10, "training_images": 50000, "test_images": 10000, "pixels": "original"}
JPEG = ORIGINAL | {"pixels": "JPEG-compressed"}


@pytest.fixture
def results(tmp_path, monkeypatch):
    """A copy of the result rows, from which the tables are generated."""
    copy = shutil.copytree(tables.RESULTS, tmp_path / "results", ignore=shutil.ignore_patterns("*.png"))
    monkeypatch.setattr(tables, "RESULTS", copy)
    return copy


@pytest.fixture(scope="module")
def sent(tmp_path_factory):
    """The file of rows in the report of a tuned and shortened run of the paper's table."""
    folder = tmp_path_factory.mktemp("sent")
    write_tree(folder / "images", train=2, held_out=1)
    data = f"data.root={folder}/images", f"data.cache={folder}/cache", "data.batch_size=2"
    changes = "model=strided_cnn", "trainer.max_epochs=6", "optimizer.lr=0.01", "callbacks=default"
    train_here(folder / "run", "experiment=cifar10/local_sgd", *data, *changes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(report, "draw", lambda *_: [])
        report.main([str(folder / "run")])
    return folder / "run/report/rows.jsonl"


def of_a_full_run(sent, experiment, *overrides, **fields):
    """Return the row of the real record, had it been of a whole simulated run, which would take hours."""
    words = [f"experiment={experiment}", "trainer=simulated", "trainer.workers=auto", *overrides]
    settings, choices = settings_of(words), composed(experiment).hydra.runtime.choices
    record = Record.read(sent.parents[1])
    known = {"experiment": experiment, "overrides": words, "settings": settings, "model": choices.model}
    known |= {"label": choices.strategy, "workers": settings["strategy.workers"]}
    known |= {"epochs": settings["trainer.max_epochs"], "paper": record.paper if "cifar10/" in experiment else None}
    return recipe_rows.row_of(replace(record, **known | fields))


def published():
    of_papers = papers.slow_momentum("cifar10_small_network") + papers.other_methods()
    return of_papers, accuracy.end_of_training(), accuracy.other_settings()


def test_a_sent_row_describes_its_run_and_appears_as_shortened(sent, results):
    (row,) = read_rows(sent)
    assert row.items() >= {"model": "strided_cnn", "data": "cifar10", "tuned": "optimizer.lr=0.01"}.items()
    assert {"model=strided_cnn", "workers=2", "trainer.max_epochs=6"} <= set(row["settings"].split())
    assert all(row[column] for column in ("inventory", "device", "finished", "seconds"))
    assert str(sent.parents[2]) not in sent.read_text()
    before, file = published(), results / "papers/runs.jsonl"
    for _ in range(2):
        recipe_rows.main([str(sent), "--out", str(file)])
    assert read_rows(file).count(row) == 1
    assert "**cifar10, shortened:** strided_cnn on 4 classes" in recipe_runs.contributed()
    table = unpadded(recipe_runs.contributed())
    assert f"| local_sgd | optimizer.lr=0.01 | {row['value']:.2f} |  | not comparable |" in table
    assert published() == before


def test_a_tuned_full_run_stands_beside_the_papers_figure(sent, results):
    row = of_a_full_run(sent, "cifar10/local_sgd", "optimizer.lr=0.8", inventory=ORIGINAL, value=91.0)
    assert (row["settings"], row["shortened"]) == ("", False)
    append_row(results / "papers/runs.jsonl", row)
    assert "| local_sgd | optimizer.lr=0.8 | 91.00 |  | 91.73 |" in unpadded(recipe_runs.contributed())


@pytest.mark.parametrize(
    ("fields", "joins"),
    [
        ({"seed": 9}, True),
        ({"seed": 1}, False),
        ({"seed": 9, "inventory": ORIGINAL}, False),
        ({"seed": 9, "model": "mlp"}, False),
        ({"seed": 9, "metric": "val/loss"}, False),
        ({"seed": 9, "workers": 2}, False),
    ],
    ids=str,
)
def test_only_a_new_seed_under_the_same_conditions_joins_a_published_table(fields, joins, sent, results):
    before, others = published(), recipe_runs.contributed()
    row = of_a_full_run(sent, "cifar10_long/local_sgd", **{"inventory": JPEG} | fields)
    append_row(results / "accuracy/cifar10_long.jsonl", row)
    assert (published() != before, recipe_runs.contributed() == others) == (joins, joins)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"value": "93,2"}, "value must be float"),
        ({"seed": ...}, "the row has no 'seed'"),
        ({"version": "x"}, "Invalid"),
    ],
)
def test_a_faulty_row_is_named_and_nothing_is_appended(change, cause, sent, tmp_path, capsys):
    faulty = {name: value for name, value in (read_rows(sent)[0] | change).items() if value is not ...}
    (tmp_path / "sent.jsonl").write_text(sent.read_text() + json.dumps(faulty))
    with pytest.raises(SystemExit):
        recipe_rows.main([str(tmp_path / "sent.jsonl"), "--out", str(tmp_path / "out.jsonl")])
    assert f"sent.jsonl, line 2: {cause}" in capsys.readouterr().err
    assert not (tmp_path / "out.jsonl").exists()
