"""The searches and the data of the time-to-accuracy benchmark. ``test_slow_links.py`` runs the whole command."""

from math import inf, log2

import pytest
import torch

from benchmarks.hosts.usage import Mark
from benchmarks.result_rows import append_row
from benchmarks.trade_off.__main__ import parse
from benchmarks.trade_off.report import Comparison, Result
from benchmarks.trade_off.search import Needed, bracket, needed, tune
from benchmarks.trade_off.tasks import HELD_OUT, ImageTask, TextTask
from benchmarks.trade_off.training import Run
from docs.figures import speed, tables


@pytest.mark.parametrize("variants", ["b", "abc"])
@pytest.mark.parametrize("best", [0.25, 1, 2])
def test_every_method_gets_the_same_number_of_trials_on_both_sides_of_its_best_rate(variants, best):
    scores = tune(lambda variant, lr: (variant == "b") - log2(lr / best) ** 2, variants, 1.0, trials=6)
    assert len(scores) == 6
    assert max(scores, key=scores.get) == ("b", best)
    assert min(lr for _, lr in scores) < best < max(lr for _, lr in scores)


@pytest.mark.parametrize(
    ("enough", "lengths", "found"),
    [
        (400, [300, 600], Needed(pytest.approx(400))),
        (1500, [600, 1200, 2400], Needed(pytest.approx(1500))),
        (100, [150, 300, 600], Needed(150, "≤")),
        (9000, [600, 1200, 2400], Needed(2400, ">")),
    ],
)
def test_the_needed_length_is_interpolated_and_never_extrapolated(enough, lengths, found):
    assert bracket(log2, 600, log2(enough)) == lengths
    assert needed({length: [log2(length)] for length in lengths}, [log2(enough)]) == found


def test_the_interval_is_paired_by_seed():
    scores = {100: [0, 10, 20], 400: [2, 12, 22]}
    assert needed(scores, [1, 11, 21]) == Needed(200)
    students_t = 4.303
    assert needed(scores, [0.9, 11, 21.1]).factor == pytest.approx(2 ** (students_t * 0.1 / 3**0.5), rel=1e-3)


def test_a_diverged_run_reaches_no_target():
    assert needed({100: [-inf, 5], 200: [2, 2]}, [1, 1]) == Needed(200, "≤")
    assert needed({100: [0, 0], 200: [-inf, 5]}, [1, 1]) == Needed(200, ">")


@pytest.mark.parametrize("task", [ImageTask(None), TextTask(parse(["--methods", "lean"]).text)], ids=["CNN", "GPT"])
def test_trials_are_scored_on_samples_that_neither_they_nor_the_test_use(task, tmp_path):
    (tmp_path / HELD_OUT).mkdir()
    task.save(tmp_path)

    def samples(file):
        return {sample.numpy().tobytes() for sample in torch.load(tmp_path / file)[0]}

    held_out = samples(f"{HELD_OUT}/test.pt")
    assert held_out
    assert held_out.isdisjoint(samples(f"{HELD_OUT}/train.pt") | samples("test.pt"))


def test_the_manuals_table_follows_from_a_comparisons_rows(tmp_path, monkeypatch):
    """``lean`` is as far below the target with a quarter of DDP's batches as above it with all, so it needs half."""
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    metrics = {"ddp": {600: [60.0]}, "lean": {150: [55.0], 600: [65.0]}}
    usage = {1e9: [Mark(0.1, 0)], 1e8: [Mark(seconds, 0) for seconds in (0.2, 0.3, 0.9)]}
    results = {
        name: Result(Run(name, "default", 0.1, 600, 101), [("default", 0.1, 99.0)], own, usage)
        for name, own in metrics.items()
    }
    for row in Comparison(ImageTask.name, ImageTask.measure, 600, results).rows():
        append_row(tmp_path / "speed" / "trade_off.jsonl", row)
    assert "| `ddp` | 600 | 180, 60 |\n| `lean` | 300 | 90, 30 |" in speed.trade_off()
