"""The fast simulation trains as ``SimulatedStrategy`` does, and refuses what it does not implement."""

import re
import shutil

import numpy as np
import pytest
import torch

from recipes.training import job
from tests.recipes.data import write_tree
from tests.recipes.small_runs import configuration

FAST = "trainer._target_=benchmarks.fast_simulation.trainer"

COMPILED = "trainer._target_=benchmarks.fast_simulation.compiled_trainer"

SHORT = (
    "trainer.devices=4",
    "trainer.max_steps=29",
    "trainer.val_check_interval=12",
    "trainer.enable_progress_bar=false",
)
"""Two slow updates, each with a validation, and an end in the middle of a period."""


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    write_tree(folder / "cifar10", train=50)
    return f"data.root={folder}/cifar10", f"data.cache={folder}/cache", "data.crop=0", "data.flip=false"


@pytest.fixture(scope="module")
def sentences(tmp_path_factory):
    """Sentences of different lengths, so that batches have padding, and some have a single sentence."""
    pytest.importorskip("recipes.translation", exc_type=ImportError)
    folder, draw = tmp_path_factory.mktemp("sentences"), np.random.default_rng(0)
    for split, count in (("train", 200), ("valid", 8), ("test2016", 8)):
        for language in ("en", "de"):
            lines = (" ".join(map(str, draw.integers(10, size=draw.integers(2, 12)))) for _ in range(count))
            (folder / f"{split}.{language}").write_text("\n".join(lines) + "\n")
    data = f"data.root={folder}", f"data.text.cache={folder}/cache", "data.text.merges=null", "data.max_tokens=22"
    return *data, "model.settings.encoder_embed_dim=16", "schedule.warmup_steps=10", "metric=val/nll"


@pytest.fixture
def float64():
    """In float32, a ReLU whose input is rounded across 0 separates two runs within a few steps."""
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


def train(folder, *overrides):
    return job.run(configuration(folder, [*SHORT, *overrides]))


def assert_same_run(folder, *overrides):
    usual, fast = train(folder / "usual", *overrides), train(folder / "fast", *overrides, FAST)
    assert (fast.workers, fast.steps, fast.payload_mb) == (usual.workers, usual.steps, usual.payload_mb)
    for name in ("train/epoch_loss", "val/loss"):
        assert fast.metrics[name] == pytest.approx(usual.metrics[name], rel=1e-6)


@pytest.mark.parametrize("row", ["sgp", "slowmo_osgp"])
def test_the_cnn_trains_as_with_the_simulated_strategy(row, images, float64, tmp_path):
    assert_same_run(tmp_path, f"experiment=cifar10_gossip/{row}", *images)


@pytest.mark.parametrize("row", ["ar_sgd", "slowmo_local_sgd", "double_averaging_local_sgd"])
def test_imagenet_trains_on_the_same_crops_as_with_the_simulated_strategy(row, images, float64, tmp_path):
    assert_same_run(tmp_path, f"experiment=imagenet_scaled/{row}", *images[:2], "schedule.warmup_epochs=5")


@pytest.mark.skipif(not shutil.which("c++"), reason="needs a C++ compiler")
def test_the_compiled_cnn_trains_as_the_fast_one_on_the_same_crops_and_flips(images, float64, tmp_path):
    run = "experiment=cifar10_gossip/slowmo_sgp", *images[:2], "trainer.devices=2", "data.batch_size=16"
    fast, compiled = train(tmp_path / "fast", *run, FAST), train(tmp_path / "compiled", *run, COMPILED)
    for name in ("train/epoch_loss", "val/loss"):
        assert compiled.metrics[name] == pytest.approx(fast.metrics[name], rel=1e-6)


@pytest.mark.parametrize("override", ["model.network.widths=[16,32]", "data.batch_size=8", "model.label_smoothing=0.1"])
def test_the_compiled_cnn_refuses_other_sizes_and_losses(override, images, tmp_path):
    with pytest.raises(ValueError, match="The fast simulation needs"):
        train(tmp_path, "experiment=cifar10_gossip/sgp", *images, COMPILED, "data.batch_size=16", override)


@pytest.mark.parametrize("row", ["local_adam", "slowmo_sgp"])
def test_the_transformer_trains_as_with_the_simulated_strategy(row, sentences, float64, tmp_path):
    with torch.compiler.set_stance("force_eager"):  # compiling takes minutes
        assert_same_run(tmp_path, f"experiment=multi30k_long/{row}", *sentences)


@pytest.mark.parametrize(
    ("override", "needed"),
    [
        ("strategy=lean", "AllReduce, LocalSGD, Gossip or SlowMo"),
        ("model=small_cnn", "model=strided_cnn"),
        ("model.decay_norms=false", "SGD or Adam with one group"),
        ("data.dirichlet=0.1", "data.dirichlet=null"),
        ("trainer.gradient_clip_val=1", "trainer.gradient_clip_val=None"),
    ],
)
def test_settings_that_it_would_ignore_are_refused(override, needed, images, tmp_path):
    with pytest.raises(Exception, match=re.escape(f"The fast simulation needs {needed}")):
        train(tmp_path, "experiment=cifar10_gossip/sgp", *images, FAST, override)


def test_a_transformer_with_dropout_is_refused(sentences, tmp_path):
    with pytest.raises(ValueError, match="needs model=transformer_tiny"):
        train(tmp_path, "experiment=multi30k_long/sgp", *sentences, FAST, "model.settings.dropout=0.1")
