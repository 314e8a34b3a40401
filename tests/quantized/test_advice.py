"""The warning of models that are sent exactly."""

import warnings

import pytest
import torch
from torch.optim import SGD

from lightning_slowmo import Engine, Quantized, Workers, together

pytestmark = pytest.mark.core


def warnings_of(config, make_optimizer, shapes):
    def step(workers):
        parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]
        engine = Engine(config, [make_optimizer(parameters)], workers)
        for _ in range(2):
            for p in parameters:
                p.grad = torch.ones_like(p)
            engine.after_backward()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        together(Workers.simulated(2), step)
    return [str(each.message) for each in caught if each.category is UserWarning]


def test_a_model_gets_a_warning_only_if_it_is_large_and_mostly_vectors():
    (warning,) = warnings_of(Quantized(), SGD, [(1, 600_000), (400, 1000)])
    assert "sends 60% of this model exactly" in warning
    assert "600,000 elements" in warning
    assert warnings_of(Quantized(), SGD, [(500_000,), (500, 1000)]) == warnings_of(Quantized(), SGD, [(900_000,)]) == []
