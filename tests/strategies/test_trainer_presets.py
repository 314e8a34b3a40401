"""Every preset trains, under every launcher's name and for every installed Lightning."""

from itertools import product

import lightning as L
import pytest
import pytorch_lightning
from lightning.fabric.strategies import STRATEGY_REGISTRY
from lightning.pytorch.strategies import StrategyRegistry

import lightning_slowmo.pl
from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.presets import PRESETS, SIMULATED
from tests.harness import run_trainers
from tests.strategies.models import TAKE_ADAM, Regression, all_finite, data, distance, numbers, trainer

SUFFIXES = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}


def epochs_of(name):
    """Return four epochs of 8 steps, or two if two periods end in those, or if none would end in four."""
    period = getattr(PRESETS[name], "sync_every", 1)
    return 2 if isinstance(period, int) and not 8 < period <= 32 else 4


def train_presets(rank, size):
    models = {}
    for name in PRESETS:
        module = Regression(adam=name in TAKE_ADAM)
        batches = data(rank, examples=32 - 8 * rank if size == 3 else 32)
        strategy = f"{name}_find_unused_parameters_true" if name == "lean" else name
        trainer(size, strategy, max_epochs=epochs_of(name)).fit(module, batches)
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
    packages = (
        (StrategyRegistry, SlowMoStrategy),
        (pytorch_lightning.strategies.StrategyRegistry, lightning_slowmo.pl.SlowMoStrategy),
    )
    for (registry, own), name, suffix in product(packages, PRESETS, SUFFIXES):
        strategy = registry.get(name + suffix)
        assert type(strategy) is own, name + suffix
        assert strategy.algorithm == PRESETS[name], name + suffix
        assert strategy._start_method == SUFFIXES[suffix], name + suffix


@pytest.mark.parametrize(
    ("loop", "registry"),
    [
        (L.Trainer, StrategyRegistry),
        (pytorch_lightning.Trainer, pytorch_lightning.strategies.StrategyRegistry),
        (L.Fabric, STRATEGY_REGISTRY),
    ],
)
def test_a_preset_can_replace_ddp_in_each_of_lightnings_names(loop, registry):
    names = [name for name, entry in registry.items() if getattr(entry["strategy"], "__name__", "") == "DDPStrategy"]
    assert "ddp_spawn" in names
    for name in names:
        assert {name.replace("ddp", preset) for preset in SIMULATED} <= registry.keys()
        ddp = registry.get(name)
        for preset in ("slowmo", "quantized", "quantized_2bit"):
            ours = loop(strategy=name.replace("ddp", preset), accelerator="cpu", devices=2).strategy
            assert ours.algorithm == SIMULATED[preset]
            assert (ours._start_method, ours._ddp_kwargs) == (ddp._start_method, ddp._ddp_kwargs), name
