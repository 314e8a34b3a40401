"""The comparisons can fail: the shortened presets compress, and no limit admits a run that never syncs."""

from functools import cache

import pytest
import torch

from lightning_slowmo import PRESETS, Workers, together
from lightning_slowmo.commands.check.comparisons import (
    EXACT,
    ROUNDED,
    distance,
    limit_against_cpu,
    train,
    train_without_syncs,
)
from lightning_slowmo.commands.check.shortened import SETTINGS, shortened
from tests.gpu.cases import CASES

COMPRESSING = [name for name, preset in PRESETS.items() if getattr(preset, "compressor", None) or name in SETTINGS]


@cache
def payload(name):
    def work(workers):
        train(workers, shortened(name), {}, "cpu", steps=10)
        return workers.payload

    return together(Workers.simulated(2), work)[0]


@pytest.mark.parametrize("name", COMPRESSING)
def test_a_shortened_preset_compresses_within_ten_steps(name):
    period = getattr(shortened(name), "sync_every", 1)
    uncompressed = payload("allreduce" if period == 1 else "local_sgd")
    assert 0 < payload(name) < 0.9 * uncompressed


@pytest.mark.parametrize("name", CASES)
def test_no_limit_admits_a_worker_that_runs_the_algorithm_alone(name):
    algorithm, options = CASES[name]
    expected = together(Workers.simulated(2), lambda workers: train(workers, algorithm, options, "cpu"))[0]
    alone, unsynced = train(Workers(), algorithm, options, "cpu"), train_without_syncs(algorithm, 0)
    limits = [EXACT, ROUNDED, *(limit_against_cpu(algorithm, dtype) or 0 for dtype in (torch.float64, torch.float32))]
    assert distance(alone, expected, unsynced) > max(limits)


def test_a_run_with_a_nan_is_infinitely_far():
    assert distance(torch.tensor([torch.nan]), torch.zeros(1), torch.ones(1)) == torch.inf
