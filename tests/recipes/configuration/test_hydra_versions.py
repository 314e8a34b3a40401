"""What Hydra 1.4 would change. ``make hydra-next`` runs these tests with it."""

import pickle
import subprocess
from functools import partial

import pytest
import torch
from omegaconf import OmegaConf

from recipes.configuration import hydra_versions
from recipes.configuration.config import instantiated
from tests.preloaded import python
from tests.recipes.small_runs import CONF, TINY, command, finish

pytestmark = pytest.mark.skipif(hydra_versions.IS_1_3, reason="needs Hydra 1.4")


def test_a_partial_at_any_depth_is_pickled_as_a_plain_one():
    optimizer = {"_target_": "torch.optim.SGD", "_partial_": True, "lr": 0.3}
    built = instantiated(OmegaConf.create({"_target_": "builtins.dict", "parts": [{"optimizer": optimizer}]}))
    copy = pickle.loads(pickle.dumps(built))["parts"][0]["optimizer"]
    assert (type(copy), copy.func, copy.keywords) == (partial, torch.optim.SGD, {"lr": 0.3})


def test_a_search_prints_no_warning_of_hydra(tmp_path):
    search = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "metric=val/accuracy", "data.held_out=0.1"]
    words = ["--multirun", *TINY, *search, "trainer.max_epochs=1", "optimizer.lr=interval(0.01,0.1)"]
    code, output = finish(command("train", tmp_path, *words))
    assert code == 0, output
    assert "Hydra 1.5" not in output


def test_translation_names_the_hydra_that_it_needs():
    words = [python(), "-c", "import recipes.translation"]
    done = subprocess.run(words, cwd=CONF.parent, capture_output=True, text=True, timeout=240)
    assert "ImportError: Translation needs Hydra 1.3" in done.stderr
