"""Checkpoints on a mounted bucket, which has no renames, links or appends."""

import errno
import os
import threading
import warnings
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO

from lightning_slowmo import SimulatedStrategy, SlowMo
from lightning_slowmo.checkpoints import mounts
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from tests.buckets import bucket
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.usefixtures("unknown_mounts")


def fit(folder, plugin=None, ckpt_path=None, max_epochs=3):
    module, saving = Regression(adam=True), ModelCheckpoint(folder, "{epoch}", save_last=True)
    strategy = SimulatedStrategy(SlowMo(sync_every=3), workers=2, checkpoint_io=plugin and plugin())
    options = {"callbacks": [saving], "enable_checkpointing": True, "max_epochs": max_epochs}
    trainer(1, strategy, **options).fit(module, data(0), ckpt_path=ckpt_path)
    return numbers(module)


def files_in(folder):
    return sorted(path.relative_to(folder) for path in folder.rglob("*") if path.is_file())


@pytest.mark.parametrize("plugin", [None, AsyncCheckpointIO])
def test_a_fit_saves_and_resumes_on_a_bucket_as_on_a_disk(plugin, tmp_path):
    def stopped_and_resumed(folder):
        fit(folder, plugin, max_epochs=2)
        return fit(folder, plugin, folder / "last.ckpt"), files_in(folder)

    on_disk = stopped_and_resumed(tmp_path / "disk")
    with bucket(tmp_path / "bucket") as folder, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert stopped_and_resumed(folder) == on_disk
    texts = [str(warning.message) for warning in caught]
    assert not [text for text in texts if "per-worker" in text or "averaged model" in text]


def test_a_bucket_keeps_a_checkpoint_that_cannot_be_replaced_and_one_that_is_mapped(tmp_path):
    plugin, path = StreamingCheckpointIO(), tmp_path / "last.ckpt"
    with bucket(tmp_path):
        plugin.save_checkpoint({"x": torch.ones(9)}, path)
        with pytest.raises(TypeError, match="pickle"):
            plugin.save_checkpoint({"x": threading.Lock()}, path)
        mapped = torch.load(path, mmap=True)
        plugin.save_checkpoint({"x": torch.zeros(9)}, path)
    assert (mapped["x"].sum(), torch.load(path)["x"].sum()) == (9, 0)
    assert os.listdir(tmp_path) == ["last.ckpt"]


def test_only_the_first_file_is_written_to_a_bucket_twice(tmp_path):
    places = []
    with bucket(tmp_path):
        for name in ("a", "b/c"):
            with mounts.replacing(tmp_path / name) as file:
                places.append(file.name.startswith(str(tmp_path)))
    assert places == [True, False]


@pytest.mark.filterwarnings("error:A per-worker file")
def test_the_per_worker_files_follow_a_checkpoint_that_is_moved_within_a_bucket(tmp_path):
    fitting = trainer(1, SimulatedStrategy(SlowMo(sync_every=3), workers=2), max_epochs=1)
    fitting.fit(Regression(), data(0))
    with bucket(tmp_path):
        fitting.save_checkpoint(tmp_path / "new.ckpt")
        mounts.move(tmp_path / "new.ckpt", tmp_path / "kept.ckpt")
        fitting.save_checkpoint(tmp_path / "later.ckpt")
    assert {path.parent.name for path in tmp_path.rglob("*.state")} == {"kept.ckpt.slowmo", "later.ckpt.slowmo"}


def test_a_rename_that_fails_with_a_disk_error_leaves_the_previous_checkpoint(tmp_path):
    plugin, path = StreamingCheckpointIO(), tmp_path / "last.ckpt"
    plugin.save_checkpoint({"step": 1}, path)
    failing = patch.object(os, "replace", side_effect=OSError(errno.EIO, "Input/output error"))
    with failing, pytest.raises(OSError, match="Input/output error"):
        plugin.save_checkpoint({"step": 2}, path)
    assert plugin.load_checkpoint(path) == {"step": 1}
