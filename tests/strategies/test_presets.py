"""Every preset trains, under every launcher's name and for every installed Lightning."""

from itertools import product

import pytest
from lightning.pytorch.strategies import StrategyRegistry

from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.presets import PRESETS
from tests.harness import run_trainers
from tests.strategies.models import TAKE_ADAM, Regression, all_finite, data, distance, numbers, trainer

SUFFIXES = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}


def train_presets(rank, size):
    models = {}
    for name in PRESETS:
        module = Regression(adam=name in TAKE_ADAM)
        trainer(size, name, max_epochs=4).fit(module, data(rank, examples=32 - 8 * rank if size == 3 else 32))
        models[name] = numbers(module)
    return models


@pytest.mark.processes
@pytest.mark.parametrize("size", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_every_preset_trains_and_ends_with_the_same_bits_on_all_ranks(size):
    """Of three workers, each has another number of batches."""
    start = numbers(Regression())
    first, *others = run_trainers(size, train_presets, size)
    assert first.keys() == PRESETS.keys()
    for name in PRESETS:
        assert all(other[name] == first[name] for other in others), name
        assert all_finite(first[name]), name
        assert distance(first[name], start) > 1e-2, name


def test_every_name_is_registered_for_both_packages():
    import pytorch_lightning

    import lightning_slowmo.pl

    packages = (
        (StrategyRegistry, SlowMoStrategy),
        (pytorch_lightning.strategies.StrategyRegistry, lightning_slowmo.pl.SlowMoStrategy),
    )
    for (registry, own), name, suffix in product(packages, PRESETS, SUFFIXES):
        strategy = registry.get(name + suffix)
        assert type(strategy) is own, name + suffix
        assert strategy.algorithm == PRESETS[name], name + suffix
        assert strategy._start_method == SUFFIXES[suffix], name + suffix
