"""The launch counter, and what it counts for a sync: kernels per bucket rather than per tensor, and few waits."""

from functools import cache

import pytest
import torch
from torch import nn

from benchmarks.launches import MODELS, measure


@cache
def counts(strategy, layers):
    with torch.device("meta"):
        model = nn.Sequential(*(part for _ in range(layers) for part in (nn.Conv2d(32, 32, 3), nn.BatchNorm2d(32))))
    return measure(model, MODELS["resnet50"][1], strategy)[0]


def total(found, kind):
    return sum(number for (counted, _), number in found.items() if counted == kind)


@pytest.mark.parametrize("strategy", ["slowmo", "lean_at_first"])
def test_the_launches_and_waits_of_a_sync_hardly_grow_with_the_number_of_tensors(strategy):
    few, many = counts(strategy, 5), counts(strategy, 15)
    assert 0 < total(few, "launches") <= total(many, "launches") < 1.2 * total(few, "launches")
    assert total(many, "drains") == total(few, "drains")


def test_the_host_does_not_wait_for_the_kernels_of_the_side_stream():
    drains = {where.partition(":")[0] for kind, where in counts("lean_at_first", 5) if kind == "drains"}
    assert drains == {"engine/overwrites.py", "engine/report.py", "communication/buckets.py"}  # the last reads buffers
