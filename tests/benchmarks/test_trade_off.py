"""The tuning and the data of the race. ``test_slow_links.py`` runs the whole command."""

from math import log2

import pytest
import torch

from benchmarks.trade_off.search import tune
from benchmarks.trade_off.tasks import HELD_OUT, ImageTask


@pytest.mark.parametrize("variants", ["b", "abc"])
@pytest.mark.parametrize("best", [0.25, 1, 2])
def test_every_method_gets_the_same_number_of_trials_on_both_sides_of_its_best_rate(variants, best):
    scores = tune(lambda variant, lr: (variant == "b") - log2(lr / best) ** 2, variants, 1.0, trials=6)
    assert len(scores) == 6
    assert max(scores, key=scores.get) == ("b", best)
    assert min(lr for _, lr in scores) < best < max(lr for _, lr in scores)


def test_trials_are_scored_on_samples_that_neither_they_nor_the_test_use(tmp_path):
    (tmp_path / HELD_OUT).mkdir()
    ImageTask(None).save(tmp_path)

    def samples(file):
        return {sample.numpy().tobytes() for sample in torch.load(tmp_path / file)[0]}

    held_out = samples(f"{HELD_OUT}/test.pt")
    assert held_out
    assert held_out.isdisjoint(samples(f"{HELD_OUT}/train.pt") | samples("test.pt"))
