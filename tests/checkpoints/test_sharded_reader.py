"""Whoever reads a sharded folder runs none of its code, changes nothing through its links, and takes no URL for it."""

import os
import pickle
import shutil
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedModelParallelStrategy, SlowMo
from lightning_slowmo.checkpoints.sharded_folder import write_folder
from recipes.storage import checkpoints
from tests.harness import run, run_trainers
from tests.strategies.models import trainer
from tests.strategies.sharded_fits import LanguageModel, sharded

pytestmark = pytest.mark.processes

FORBIDDEN = np.float64(0.25)
"""A harmless object of a class that ``weights_only`` does not allow."""


def optimizer_of(extra, groups):
    return torch.optim.AdamW([group | {"note": extra} for group in groups])


def in_trainer(make_strategy, path, extra=None, **options):
    """Save a checkpoint whose optimizer has an extra value, or without one load it, and return the value."""
    fitting = trainer(1, make_strategy(), max_epochs=1)
    module = LanguageModel((), partial(optimizer_of, extra or 0))
    batches = DataLoader(torch.arange(6).view(2, 3), batch_size=None)
    fitting.fit(module, batches, ckpt_path=None if extra else path, **options)
    if extra:
        fitting.save_checkpoint(path)
    return fitting.optimizers[0].param_groups[0]["note"]


def in_fabric(path, extra=None, **options):
    fabric = Fabric(accelerator="cpu", devices=1, strategy="quantized_fsdp")
    fabric.launch()
    model = fabric.setup(fully_shard(torch.nn.Linear(2, 2), mesh=fabric.strategy.device_mesh["data_parallel"]))
    optimizer = optimizer_of(extra or 0, [{"params": [*model.parameters()]}])
    (fabric.save if extra else fabric.load)(path, {"model": model, "optimizer": optimizer}, **options)
    return optimizer.param_groups[0]["note"]


def in_recipes(path, extra=None, **options):
    if extra:
        write_folder(path, {"state_dict": {"note": extra}}, {}, None)
        return extra
    return checkpoints.load(path, **options)["state_dict"]["note"]


READERS = {
    "local steps": partial(in_trainer, partial(sharded, SlowMo(sync_every=3), 1)),
    "quantized": partial(in_trainer, QuantizedModelParallelStrategy),
    "fabric": in_fabric,
    "recipes": in_recipes,
}


def told(load, *args, **options):
    """Load a file, but only for a caller that does not leave the decision to a library's default."""
    assert options["weights_only"] is not None or not str(args[0]).endswith("meta.pt")
    return load(*args, **options)


def load_objects(rank, folder):
    for name, use in READERS.items():
        in_value, in_metadata = folder / f"{name} value", folder / f"{name} metadata"
        use(in_value, FORBIDDEN)
        use(in_metadata, 5)
        with patch.object(torch, "load", partial(told, torch.load)):
            assert use(in_metadata) == 5
        metadata = pickle.loads((in_metadata / ".metadata").read_bytes())
        metadata.note = FORBIDDEN
        (in_metadata / ".metadata").write_bytes(pickle.dumps(metadata))
        for path, expected in ((in_value, FORBIDDEN), (in_metadata, 5)):
            for options in ({}, {"weights_only": True}):
                with pytest.raises(ValueError if name == "recipes" else pickle.UnpicklingError, match="numpy"):
                    use(path, **options)
            assert use(path, weights_only=False) == expected


def test_an_object_in_the_metadata_or_among_the_values_loads_only_without_weights_only(tmp_path):
    run_trainers(1, load_objects, tmp_path)


def load_beside_a_link(rank, folder):
    (folder / "own").mkdir()
    (folder / "own/notes.txt").touch()
    for name, use in READERS.items():
        use(folder / name, 5)
        (folder / name / ".committed").symlink_to("../own")
        assert use(folder / name) == 5
        assert os.listdir(folder / "own") == ["notes.txt"]


def test_no_reader_moves_the_files_behind_a_link(tmp_path):
    run_trainers(1, load_beside_a_link, tmp_path)


def read_interrupted_save(rank, folder):
    for step, name in enumerate(("last.ckpt", "next")):
        write_folder(folder / name, {"state_dict": {"w": torch.full([step + 1], step)}}, {"step": step}, None)
    shutil.move(folder / "next", folder / "last.ckpt/.committed")
    (folder / "link.ckpt").symlink_to("last.ckpt")
    before = sorted(folder.rglob("*"))
    loaded = checkpoints.load(folder / "link.ckpt")
    assert (loaded["step"], loaded["state_dict"]["w"].tolist()) == (1, [1, 1])
    assert sorted(folder.rglob("*")) == before


def test_the_commands_read_an_interrupted_save_without_finishing_it(tmp_path):
    run(1, read_interrupted_save, tmp_path)


def use_urls(rank, folder):
    url = "memory://bucket/last.ckpt"
    batches = DataLoader(torch.arange(6).view(2, 3), batch_size=None)
    with pytest.MonkeyPatch.context() as patches:
        patches.chdir(folder)
        for name in ("quantized", "fabric"):
            for extra in (5, None):
                with pytest.raises(ValueError, match="at a URL"):
                    READERS[name](url, extra)
        options = {"callbacks": [ModelCheckpoint("memory://bucket")], "enable_checkpointing": True, "max_epochs": 1}
        fitting = trainer(1, QuantizedModelParallelStrategy(save_distributed_checkpoint=False), **options)
        with pytest.raises(ValueError, match="at a URL"):
            fitting.fit(LanguageModel(), batches)
    assert (fitting.global_step, os.listdir(folder)) == (0, [])


def test_quantized_fsdp_refuses_a_url_and_a_callback_with_one_before_training(tmp_path):
    run_trainers(1, use_urls, tmp_path)
