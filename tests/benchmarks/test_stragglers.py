"""The benchmark of stragglers: its computation, and a short measurement."""

import json

import numpy as np
import pytest

from benchmarks.result_rows import read_rows
from benchmarks.stragglers import extend, report
from benchmarks.stragglers.__main__ import main, save
from docs.figures.tables import load


@pytest.mark.parametrize(
    ("name", "waited"),
    [
        ("ddp", 3 * 5),
        ("slowmo", 0),
        ("sgp", 3 * 5),
        ("osgp", 2 * 4),
        ("Gossip(overlap=4)", 0),
        ("choco_sgd", 3 * 5),
    ],
)
def test_the_computed_time_is_what_workers_wait_for_one_stall(name, waited):
    """Of four workers with four steps of a second, one is five seconds late in its first step."""
    sleeps = np.ones((4, 4))
    sleeps[0, 0] += 5
    assert extend.time_under_stalls(name, sleeps) == pytest.approx((sleeps.sum() + waited) / sleeps.sum())


def test_the_fit_of_the_bytes_separates_the_payload_from_the_cost_of_each_worker():
    all_reduce = {n: 8000 * (n - 1) / n + 30 * (n - 1) for n in (4, 16, 32)}
    assert extend.bytes_per_step("slowmo", all_reduce, [256]) == pytest.approx([8000 * 255 / 256 + 30 * 255])
    assert extend.bytes_per_step("choco_sgd", dict.fromkeys((4, 16, 32), 3000), [256]) == pytest.approx([3000])


def test_the_published_rows_survive_a_save_and_give_a_report(tmp_path):
    results = report.results_of(load("speed/stragglers", version="0.11.0.dev0"))
    for kind in ("time", "bytes"):
        save(results, kind, tmp_path / "measurements.json")
        saved = report.results_of(read_rows(tmp_path / "stragglers.jsonl"))
        assert report.measured(saved, kind) == report.measured(results, kind)
    main(["--time", "--bytes", "--out", str(tmp_path)])
    table = (tmp_path / "table.md").read_text()
    assert "| `lean` | 1.22 (1.15) | 1.65 (1.53) | 1.60 | 2.03 |" in table
    assert "| `lean` | 8.0 | 12.6 | 17.9 | 81.8 |" in table


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_measurement_counts_one_model_per_step_and_writes_its_report(network_rights, tmp_path):
    main(["--time", "2", "--bytes", "2", "3", "--strategies", "sgp", "--steps", "8", "--out", str(tmp_path)])
    results = json.loads((tmp_path / "measurements.json").read_text())
    assert results["bytes"]["by_workers"]["3"]["sgp"] == pytest.approx(4 * (785 * 128 + 129 * 10), rel=0.1)
    assert results["time"]["by_workers"]["2"]["sgp"] >= 1
    assert "`sgp`" in (tmp_path / "table.md").read_text()
    assert (tmp_path / "stragglers.png").stat().st_size
