"""Checkpoints store a run's settings, and a preset resumes with them whatever its defaults have become."""

import io
import warnings
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest
import torch

from lightning_slowmo import PRESETS, QSR, DiLoCo, Engine, Gossip, Identity, Ramp, SlowMo, Stages, TopK, Workers
from lightning_slowmo.presets import SIMULATED, configuration
from lightning_slowmo.runtime.settings import plain, rebuilt, resumed, stored
from lightning_slowmo.strategies.lightning.arguments import with_settings
from lightning_slowmo.topology import make

pytestmark = [pytest.mark.core, pytest.mark.filterwarnings("error:The run resumes with other settings")]


def engine_for(algorithm, **keywords):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(3))])
    return Engine(with_settings("a test", algorithm, keywords), [optimizer], Workers())


def saved_by(engine):
    """Return the engine's states as the safe loader reads them from a file."""
    torch.save([engine.shared_state(), engine.local_state()], file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def resume(states, algorithm, **keywords):
    engine = engine_for(algorithm, **keywords)
    for state in states:
        engine.load_state(state)
    return engine


@pytest.mark.parametrize(
    "setting",
    [
        *SIMULATED.values(),
        SlowMo(sync_every=Stages({0: 2, 9: 4}, by="epoch"), slow_momentum=Ramp({0: 0.0, 8: 0.5})),
        DiLoCo(QSR(), compressor=TopK(0.5)),
        Gossip(make(np.full((2, 2), 0.5))),
    ],
    ids=lambda setting: type(setting).__name__,
)
def test_plain_data_gives_the_same_configuration(setting):
    assert rebuilt(plain(setting)) == setting


@pytest.mark.parametrize("by_name", [str, PRESETS.get])
def test_a_preset_keeps_its_settings_through_two_resumes_after_its_defaults_have_changed(by_name, monkeypatch):
    before, states = PRESETS["diloco"], saved_by(engine_for("diloco"))
    monkeypatch.setitem(PRESETS, "diloco", DiLoCo(7, outer_lr=0.1, compressor=TopK()))
    for _ in range(2):
        engine = resume(states, by_name("diloco"))
        assert (engine.algorithm, engine.runtimes[0].sync_every) == (before, before.sync_every)
        states = saved_by(engine)


def test_keywords_are_stored_and_new_ones_win():
    states = saved_by(engine_for("slowmo", sync_every=5, slow_lr=np.float64(0.5)))
    assert resume(states, "slowmo").algorithm == SlowMo(sync_every=5, slow_lr=0.5)
    assert resume(states, "slowmo", sync_every=12).algorithm == SlowMo(sync_every=12, slow_lr=0.5)


@pytest.mark.parametrize("given", [DiLoCo(30, outer_momentum=0.6), "muloco"])
def test_an_object_or_another_name_wins_with_one_warning(given):
    states = saved_by(engine_for("diloco", sync_every=4))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert resume(states, given).algorithm == DiLoCo(30, outer_momentum=0.6)
    (warning,) = caught
    assert "sync_every=30 instead of 4, outer_momentum=0.6 instead of None." in str(warning.message)


@pytest.mark.parametrize(
    ("saved", "given", "bits"),
    [
        ("quantized_2bit", "quantized", None),
        ("quantized", "quantized_2bit", 2),
        ("quantized_2bit", "quantized_2bit", 2),
    ],
)
def test_a_quantized_preset_resumes_with_its_own_bits_and_the_saved_seed(saved, given, bits):
    chosen = resumed(configuration(given), stored(with_settings("a test", saved, {"seed": 7})), report=False)
    assert (chosen.bits, chosen.seed) == (bits, 7)


def test_bits_without_a_preset_of_their_own_are_kept():
    assert resumed(configuration("quantized"), stored(with_settings("a test", "quantized", {"bits": 8}))).bits == 8


@dataclass(frozen=True)
class OwnCompressor(Identity):
    strength: int = 1


@pytest.mark.parametrize(
    ("name", "keywords"),
    [
        ("diloco", {"outer_optimizer": partial(torch.optim.Adam, lr=0.1)}),
        ("diloco", {"compressor": OwnCompressor()}),
        ("slowmo", {"base": Gossip()}),
    ],
    ids=["a function", "a class of the user's", "gossip"],
)
def test_a_setting_that_cannot_be_restored_must_be_passed_again(name, keywords):
    states = saved_by(engine_for(name, sync_every=4, **keywords))
    assert resume(states, name, **keywords).algorithm == replace(PRESETS[name], sync_every=4, **keywords)
    with pytest.warns(
        UserWarning, match=f"other settings than the checkpoint's: .*{next(iter(keywords))}=None instead"
    ):
        resume(states, name)
