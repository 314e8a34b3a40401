"""Which runs the race trains, and what it reports of them."""

from benchmarks.hosts.network import FAST
from benchmarks.race import __main__ as command
from benchmarks.race.report import draw, table
from benchmarks.race.training import Point
from docs.figures import race, tables
from tests.docs.pages import unpadded

LINKS = 1e8, 2.5e7


def raced(monkeypatch, tmp_path, *options):
    """Return the results and the runs that were trained. A stand-in trains: DDP's best rate is 0.8, and others' 0.2."""
    trained = []

    def train(run, *_):
        trained.append(run)
        best, seconds = 0.8 if run.method == "ddp" else 0.2, 60 if run.method == command.ALONE else 1.2e10 / run.rate
        return [Point(seconds, 1, 0, 1.0, 80 + run.seed % 100 * (run.method == "ddp") - abs(run.lr - best), 10)]

    monkeypatch.setattr(command, "train", train)
    measurements = command.Measurements(None, tmp_path, "synthetic", tmp_path / "measurements.json")
    given = command.parse(["--methods", "quantized", "ddp, accumulate 4", "ddp", *options])
    return command.race(measurements, given), trained


def test_our_strategies_take_ddps_rate_and_each_link_times_one_seed(monkeypatch, tmp_path):
    results, trained = raced(monkeypatch, tmp_path)
    ours = [(run.lr, run.seed, run.rate) for run in trained if run.method == "quantized"]
    assert ours == [(0.8, 1, LINKS[0]), (0.8, 2, LINKS[1]), (0.8, 3, FAST)]
    text = table(results, LINKS)
    assert "| ddp, accumulate 4 | 0.2 |" in text
    assert "| quantized | 0.8 | 2.0 | 2.00 | 8.0 | 8.00 | 79.40 ± 0.00 | -2.60 ± 2.48 |" in text
    draw(results, LINKS, tmp_path / "race.png")
    assert (tmp_path / "race.png").read_bytes().startswith(b"\x89PNG")


def test_the_manuals_table_follows_from_the_rows_that_the_race_appends(monkeypatch, tmp_path):
    (tmp_path / "speed").mkdir()
    raced(monkeypatch, tmp_path / "speed")
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    assert "| quantized | 2.0 | 8.0 | 79.40 ± 0.00 | **-2.60 ± 2.48** | 1.000 | 10 |" in unpadded(race.table())


def test_a_run_on_any_link_serves_as_an_untimed_one_and_not_as_one_on_another_link(monkeypatch, tmp_path):
    raced(monkeypatch, tmp_path)
    assert raced(monkeypatch, tmp_path, "--rate")[1] == []
    assert {(run.seed, run.rate) for run in raced(monkeypatch, tmp_path, "--rate", "25mbit")[1]} == {(1, LINKS[1])}


def test_with_own_rates_our_strategies_are_tuned_too(monkeypatch, tmp_path):
    assert raced(monkeypatch, tmp_path, "--own-rates")[0]["quantized"].first.lr == 0.2
