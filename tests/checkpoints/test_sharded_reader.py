"""``weights_only`` holds for every part of a sharded folder, whoever reads it."""

import pickle
from functools import partial

import numpy as np
import pytest
import torch
from lightning.fabric import Fabric
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedModelParallelStrategy, SlowMo
from lightning_slowmo.checkpoints.sharded_folder import write_folder
from recipes.storage import checkpoints
from tests.harness import run_trainers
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


def load_objects(rank, folder):
    for name, use in READERS.items():
        in_value, in_metadata = folder / f"{name} value", folder / f"{name} metadata"
        use(in_value, FORBIDDEN)
        use(in_metadata, 5)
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
