"""A class that a program allows for ``torch.load`` is found under its earlier paths, and nothing else is."""

import io
import pickle
from importlib import import_module
from pathlib import Path

import pytest
import torch
from torch import _weights_only_unpickler
from torch.serialization import safe_globals

from lightning_slowmo import Lean, LocalSGD, QuantizedHook, QuantizedModelParallelStrategy, SlowMo


def safely_loaded(module, name):
    return _weights_only_unpickler.load(io.BytesIO(f"c{module}\n{name}\n.".encode()))


@pytest.mark.parametrize(
    ("cls", "module"),
    [
        (QuantizedHook, "strategies._quantized.ddp_hook"),
        (QuantizedHook, "strategies.quantized_hook"),
        (QuantizedModelParallelStrategy, "strategies._quantized_fsdp"),
        (SlowMo, "outer"),
        (SlowMo, "algorithms.slow_momentum"),
    ],
)
def test_a_class_loads_under_each_of_its_paths_only_while_it_is_allowed(cls, module):
    with safe_globals([cls]):
        assert safely_loaded(f"lightning_slowmo.{module}", cls.__name__) is cls
    with pytest.raises(pickle.UnpicklingError, match="not an allowed global"):
        safely_loaded(f"lightning_slowmo.{module}", cls.__name__)


def test_every_class_of_0_7_loads_under_its_name_of_then():
    lines = map(str.split, Path(__file__).with_name("modules_before_0.8.txt").read_text().splitlines())
    found = {(module, name): getattr(import_module(module), name) for module, *names in lines for name in names}
    classes = {
        path: value
        for path, value in found.items()
        if isinstance(value, type) and value.__module__.startswith("lightning_slowmo.")
    }
    assert classes["lightning_slowmo.algorithms.lean", "Lean"] is Lean
    for path, cls in classes.items():
        with safe_globals([cls]):
            assert safely_loaded(*path) is cls


def test_an_allowed_class_does_not_allow_its_neighbours():
    with safe_globals([QuantizedHook]), pytest.raises(pickle.UnpicklingError, match="not an allowed global"):
        safely_loaded("lightning_slowmo.strategies.quantized_hook", "register_quantized_hook")


def test_torch_load_builds_a_configuration_that_was_saved_under_an_earlier_path(monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(SlowMo, "__module__", "lightning_slowmo.outer")
        torch.save({"algorithm": SlowMo(sync_every=7)}, tmp_path / "saved.pt")
    assert "lightning_slowmo.outer.SlowMo" in torch.serialization.get_unsafe_globals_in_checkpoint(
        tmp_path / "saved.pt"
    )
    with safe_globals([SlowMo, LocalSGD]):
        assert torch.load(tmp_path / "saved.pt", weights_only=True) == {"algorithm": SlowMo(sync_every=7)}
