"""The benchmark of the GAN example stores what it has measured."""

import pytest

from benchmarks.accuracy import gan
from benchmarks.result_rows import read_rows


@pytest.mark.slow
@pytest.mark.processes
def test_strategies_start_from_the_gan_of_their_seed_and_each_run_is_a_row(tmp_path):
    gan.main(["--strategies", "ddp", "local_sgd", "--seeds", "1", "2", "--out", str(tmp_path / "rows.jsonl")])
    rows = read_rows(tmp_path / "rows.jsonl")
    assert [(row["seed"], row["strategy"]) for row in rows] == [(s, n) for s in (1, 2) for n in ("ddp", "local_sgd")]
    assert rows[0]["untrained"] == rows[1]["untrained"] != rows[2]["untrained"]
    assert len({row["value"] for row in rows}) == 4
    assert all(row["value"] < 0.5 * row["untrained"] for row in rows)
