"""What a benchmark prints is a result file that the manual can include."""

import pytest

from benchmarks.links import owner_balance
from benchmarks.printed_table import printed_table
from docs.figures import passages, result_files
from lightning_slowmo import __version__


@pytest.fixture
def saved_output(tmp_path, monkeypatch, capsys):
    """A function that saves what has been printed as a result file, and returns its name."""
    monkeypatch.setattr(result_files, "RESULTS", tmp_path)

    def save():
        (tmp_path / "table.md").write_text(capsys.readouterr().out, encoding="utf-8")
        return "table.md"

    return save


def test_a_benchmarks_output_has_its_rows_and_the_version(saved_output):
    owner_balance.main(["--workers", "2"])  # each of two workers sends every block once
    file = saved_output()
    row = {"model": "gpt2", "parameters": "124,439,808", "busiest owner ÷ mean": "1.00"}
    assert result_files.rows(file)["gpt2"] == row
    assert __version__.startswith(f"{result_files.version(file)}.")


def test_an_interrupted_table_shows_its_rows_but_cannot_be_published(saved_output):
    def interrupted_benchmark():
        with printed_table(["strategy"], ["ms"]) as print_row:
            print_row("ddp", 12)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted_benchmark()
    file = saved_output()
    assert result_files.rows(file)["ddp"]["ms"] == "12"
    with pytest.raises(ValueError, match="names no version"):
        passages.table(file)
