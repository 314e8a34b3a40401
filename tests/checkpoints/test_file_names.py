"""Scripts find the latest checkpoint of a folder in their usual ways, also among those of earlier versions."""

import glob
import os
import shutil
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_slowmo import SimulatedStrategy, SlowMo
from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.checkpoints.worker_files import worker_folder
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.filterwarnings("error:.*[rR]esuming from (the averaged|its weights)")


def latest(folder):
    """Return the names that the usual searches find."""
    entries = list(Path(folder).iterdir())
    found = [max(entries), max(entries, key=os.path.getmtime), max(entries, key=os.path.getctime)]
    found += [max(glob.glob(f"{folder}/{pattern}")) for pattern in ("*", "epoch*", "*.ckpt*")]
    return {Path(path).name for path in [*found, max(Path(folder).rglob("*.ckpt"))]}


def fit(folder, epochs, resume=None, **saving):
    module, callback = Regression(), ModelCheckpoint(folder, enable_version_counter=False, **saving)
    strategy = SimulatedStrategy(SlowMo(sync_every=3), workers=2)
    fitting = trainer(1, strategy, max_epochs=epochs, callbacks=[callback], enable_checkpointing=True)
    fitting.fit(module, data(0), ckpt_path=resume)
    return numbers(module)


def test_the_latest_entry_is_the_latest_checkpoint_after_older_ones_have_been_removed(tmp_path):
    fit(tmp_path, 3, filename="{epoch}")
    assert latest(tmp_path) == {"epoch=2.ckpt"}


def save_each_epoch(rank, folder):
    fabric = Fabric(accelerator="cpu", devices=2, strategy="slowmo")
    fabric.launch()
    model = torch.nn.Linear(4, 1)
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.1))
    state, found = {"model": model, "optimizer": optimizer}, []
    for epoch in range(3):
        fabric.backward(model(torch.randn(2, 4)).square().mean())
        optimizer.step()
        fabric.save(f"{folder}/epoch-{epoch}.ckpt", state | {"epoch": epoch})
        found.append(latest(folder))
        fabric.barrier()
    return found, fabric.load(os.path.join(folder, max(os.listdir(folder))), state)["epoch"]


@pytest.mark.processes
def test_a_loop_with_fabric_resumes_from_the_latest_entry(tmp_path):
    expected = [{f"epoch-{epoch}.ckpt"} for epoch in range(3)], 2
    assert list(run_trainers(2, save_each_epoch, str(tmp_path))) == [expected] * 2


def test_an_earlier_per_worker_folder_stands_for_its_checkpoint_until_that_is_replaced(tmp_path, monkeypatch):
    whole, folder = fit(tmp_path / "whole", 2), tmp_path / "earlier"
    with monkeypatch.context() as patch:
        patch.setattr(checkpoints, "FORMAT", 6)
        fit(folder, 1, filename="last")
    shutil.move(worker_folder(folder / "last.ckpt"), folder)
    assert max(folder.iterdir()).name == "last.ckpt.slowmo"
    assert fit(folder, 2, max(folder.iterdir()), filename="last") == whole
    assert sorted(os.listdir(folder)) == [".slowmo", "last.ckpt"]
    with pytest.raises(FileNotFoundError, match="is no checkpoint, but a folder with lightning-slowmo's per-worker"):
        fit(folder, 3, folder / ".slowmo")
