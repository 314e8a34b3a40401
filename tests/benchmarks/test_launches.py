"""The launch counter, and what it counts for a sync: kernels per bucket rather than per tensor, and few waits."""

from functools import cache

import pytest
import torch
from torch import nn

from benchmarks.compute.launches import MODELS, STRATEGIES, measure


@cache
def counts(strategy, layers):
    with torch.device("meta"):
        # Three blocks per layer, so that each worker owns one of every fragment.
        model = nn.Sequential(*(part for _ in range(layers) for part in (nn.Conv2d(32, 384, 3), nn.BatchNorm2d(384))))
    return measure(model, MODELS["resnet50"][1], strategy)[0]


def total(found, kind):
    return sum(number for (counted, _), number in found.items() if counted == kind)


@pytest.mark.parametrize("strategy", ["slowmo", "lean_at_first"])
def test_the_launches_and_waits_of_a_sync_hardly_grow_with_the_number_of_tensors(strategy):
    few, many = counts(strategy, 5), counts(strategy, 15)
    assert 0 < total(few, "launches") <= total(many, "launches") < 1.2 * total(few, "launches")
    assert total(many, "background") <= 1.2 * total(few, "background")
    assert total(many, "drains") == total(few, "drains")


def test_the_training_thread_waits_for_the_gpu_once_per_sync_and_does_not_encode():
    found = counts("lean_at_first", 5)
    assert (total(found, "drains"), total(found, "polls")) == (3, 0)
    assert {kind for kind, where in found if where.startswith("compression/")} == {"background"}


def test_lean_takes_at_most_150_launches_per_step_of_gpt2_in_its_first_stage():
    build, make_optimizer = MODELS["gpt2"]
    with torch.device("meta"):
        model = build()
    found, _ = measure(model, make_optimizer, "lean_at_first")
    assert total(found, "launches") + total(found, "background") <= 150 * STRATEGIES["lean_at_first"][1]
