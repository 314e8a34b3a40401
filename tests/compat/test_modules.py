"""The paths of earlier layouts still lead to their classes, in imports, pickles and YAML files."""

import pickle
import subprocess
import sys
from collections import Counter
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from hydra.utils import get_object

import lightning_slowmo
from lightning_slowmo import Lean
from recipes.compat.earlier import with_current_names
from recipes.training.callbacks import NativeConvolutions
from tests.compat import import_paths
from tests.compat.archives import VERSIONS

REMOVED = set(Path(__file__).with_name("import_paths_removed_in_0.3.txt").read_text().split())
"""The internal modules of 0.1 and 0.2 that the rewrite of 0.3 has left without a successor."""


def imports(path):
    try:
        import_module(path)
    except ModuleNotFoundError:
        return False
    return True


def loaded_twice():
    """Return the files that have run under two names, and so have repeated their patches and migrations."""
    ours = {module for name, module in sys.modules.items() if name.startswith(("lightning_slowmo.", "recipes."))}
    files = Counter(vars(module).get("__file__") for module in ours)
    return [file for file, count in files.items() if file and count > 1]


@pytest.mark.core
@pytest.mark.parametrize("version", VERSIONS)
def test_every_path_of_a_release_imports_without_running_a_file_twice(version):
    paths = set(import_paths.frozen(version))
    assert "lightning_slowmo" in paths
    if find_spec("fairseq") is None:
        paths = {path for path in paths if not path.startswith("recipes.translation")}
    excused = REMOVED if version in ("0.1", "0.2") else set()
    assert {path for path in paths if not imports(path)} == paths & excused
    assert not loaded_twice()


def test_the_functions_and_classes_of_0_5_that_were_only_renamed_keep_their_names():
    from lightning_slowmo.elastic import client, state_transfer
    from lightning_slowmo.elastic.door import Door, prove
    from lightning_slowmo.elastic.handover import Host

    assert (Door, prove, Host) == (client.RendezvousClient, client.sign, state_transfer.StateServer)


@pytest.mark.parametrize("listing", ["modules_before_0.8.txt", "recipe_modules_of_0.11.txt"])
def test_every_module_still_has_the_names_that_it_defined(listing):
    lines = map(str.split, Path(__file__).with_name(listing).read_text().splitlines())
    assert not [
        (module, name) for module, *names in lines for name in names if not hasattr(import_module(module), name)
    ]


def test_the_modules_that_moved_after_0_12_keep_their_paths():
    from lightning_slowmo.communication import _packed_weights, quantized
    from lightning_slowmo.runtime.kernels import _lean_loops
    from lightning_slowmo.runtime.kernels.loops import quantize

    assert quantized is _packed_weights
    assert quantize is _lean_loops.quantize


def test_a_patch_through_a_path_of_0_13_changes_the_moved_module():
    from lightning_slowmo.engine._tensors import overwrites

    with patch("lightning_slowmo.engine.overwrites.MAX_SAMPLE", 4):
        assert len(overwrites._sample_view(torch.zeros(9), is_convolution=False)) < 9


@pytest.mark.parametrize(
    ("module", "name"),
    [("quantized_hook", "QuantizedHook"), ("_quantized_fsdp", "QuantizedModelParallelStrategy")],
)
def test_a_class_that_0_13_has_pickled_is_found(module, name):
    assert pickle.loads(f"clightning_slowmo.strategies.{module}\n{name}\n.".encode()) is getattr(lightning_slowmo, name)


def test_pickles_find_classes_under_their_earlier_paths():
    pickled = pickle.dumps(Lean(), protocol=0)
    earlier = pickled.replace(b".lean.config", b".lean").replace(b".runtime.", b".algorithms.")
    assert earlier != pickled
    assert pickle.loads(earlier) == Lean()


def test_an_earlier_target_builds_the_same_class_and_is_the_same_setting():
    key, earlier = "callbacks.native._target_", "recipes.callbacks.NativeConvolutions"
    assert get_object(earlier) is NativeConvolutions
    assert with_current_names({key: earlier}) == {key: "recipes.training.callbacks.NativeConvolutions"}


FIRST_USE = """
import sys
sys.argv[0] = "slowmo-plan"
import lightning_slowmo as ls

assert all(name in vars(ls) for name in ls.__all__)
own = {name: module for name, module in sys.modules.items() if name.startswith("lightning_slowmo.")}
assert all(module.__name__ == name and module.__file__ for name, module in own.items())
assert ls.outer.DiLoCo is ls.DiLoCo and "DiLoCo" not in vars(ls.runtime.outer_loop)
from lightning_slowmo.gossip import *
from lightning_slowmo.earlier.compressors import Sensing

assert NoLoCo is ls.NoLoCo and Sensing is ls.compat.compressors.Sensing
"""


@pytest.mark.slow
def test_under_any_program_name_all_exports_exist_and_old_modules_load_on_first_use():
    subprocess.run([sys.executable, "-c", FIRST_USE], check=True, timeout=600)
