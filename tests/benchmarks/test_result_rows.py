"""The benchmarks append unrounded rows with their provenance, and print them while they measure."""

import pytest

from benchmarks import recipe_rows
from benchmarks.links import owner_balance
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import append_row, machine, read_rows
from lightning_slowmo import __version__
from recipes.training.job import versions
from tests.recipes.small_runs import train_here


def test_rows_are_appended_unrounded_with_seed_machine_and_commit(tmp_path):
    file = tmp_path / "new" / "rows.jsonl"
    append_row(file, {"loss": 1 / 3}, seed=7)
    append_row(file, {"loss": 2 / 3, "machine": "another"})
    rows = read_rows(file)
    expected = [(1 / 3, 7, machine()), (2 / 3, None, "another")]
    assert [(row["loss"], row["seed"], row["machine"]) for row in rows] == expected
    assert {(row["commit"], row["version"]) for row in rows} == {(versions()["code"], __version__)}


def test_a_benchmark_prints_and_stores_its_rows(tmp_path, capsys):
    owner_balance.main(["--workers", "2", "--out", str(tmp_path / "rows.jsonl")])  # each worker sends every block once
    assert "| gpt2 | 124,439,808 | 1.00 |" in " ".join(capsys.readouterr().out.split())
    row = read_rows(tmp_path / "rows.jsonl")[0]
    assert row.items() >= {"model": "gpt2", "parameters": 124_439_808, "workers": 2, "imbalance": 1}.items()


def test_a_table_shows_each_row_at_once_and_the_version_at_its_end(capsys):
    with printed_table(["strategy"], ["ms"]) as print_row:
        print_row("ddp", 12)
        assert capsys.readouterr().out.endswith(" 12 |\n")
    assert __version__ in capsys.readouterr().out


@pytest.mark.filterwarnings("ignore:This fit has")
def test_a_recipes_run_becomes_a_row_with_its_changed_settings(tmp_path, capsys):
    command = [str(tmp_path), "--machine", "8 × H100", "--out", str(tmp_path / "rows.jsonl")]
    with pytest.raises(SystemExit):
        recipe_rows.main(command)
    assert "no finished run" in capsys.readouterr().err
    changes = "trainer.max_epochs=1", "strategy.algorithm.sync_every=2"
    record = train_here(tmp_path / "run", "experiment=digits/slowmo", "seed=5", *changes)
    recipe_rows.main(command)
    (row,) = read_rows(tmp_path / "rows.jsonl")
    expected = {"table": "digits", "strategy": "slowmo", "seed": 5, "value": record.value, "machine": "8 × H100"}
    assert row.items() >= expected.items()
    assert set(row["settings"].split()) & {"experiment=digits/slowmo", "seed=5", *changes} == set(changes)


@pytest.mark.parametrize(
    ("line", "cause"),
    [('{"loss": 1', "this is not JSON"), ("[1, 2]", "this is not a row"), ('{"loss": 1},', "this is not JSON")],
)
def test_a_faulty_line_is_named_with_its_file(line, cause, tmp_path):
    (tmp_path / "rows.jsonl").write_text(f'{{"loss": 2}}\n\n{line}\n')
    with pytest.raises(ValueError, match=rf"rows\.jsonl, line 3: {cause}"):
        read_rows(tmp_path / "rows.jsonl")


def test_rows_are_read_as_windows_saves_them(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"machine": "1 × GPU"}\r\n{"loss": 1}', encoding="utf-8-sig")
    assert read_rows(tmp_path / "rows.jsonl") == [{"machine": "1 × GPU"}, {"loss": 1}]


def test_a_row_is_appended_to_a_file_without_a_last_line_break(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"loss": 1}')
    append_row(tmp_path / "rows.jsonl", {"loss": 2})
    assert [row["loss"] for row in read_rows(tmp_path / "rows.jsonl")] == [1, 2]
