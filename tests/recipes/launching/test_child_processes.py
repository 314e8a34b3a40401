"""The user's code starts its processes in the recipes as it does in a plain script."""

import pytest

from tests.recipes.small_runs import command, finish

pytestmark = pytest.mark.processes

MODULE = """
import multiprocessing, os
from lightning.pytorch.demos.boring_classes import BoringDataModule, RandomDataset
from torch.utils.data import DataLoader

multiprocessing.set_start_method("{}")
IMPORTED_BY = os.getpid()

def note_start(_):
    with open("starts", "a") as file:
        print(multiprocessing.get_start_method(), IMPORTED_BY == os.getpid(), file=file)

class Data(BoringDataModule):
    def train_dataloader(self):
        return DataLoader(RandomDataset(32, 2), num_workers=1, worker_init_fn=note_start)
"""
EXPERIMENT = """# @package _global_
defaults: [{override /model: null}, {override /data: null}, {override /strategy: ddp}]
model: {_target_: lightning.pytorch.demos.boring_classes.DemoModel}
data: {_target_: forkserver_data.Data}
trainer: {devices: 1, max_epochs: 2}
metric: train/epoch_loss
mode: min
"""


def test_each_module_of_a_sweep_sets_its_start_method_and_no_loader_worker_imports_it(tmp_path):
    (tmp_path / "conf/experiment").mkdir(parents=True)
    (tmp_path / "conf/experiment/mine.yaml").write_text(EXPERIMENT)
    for method in "forkserver", "fork":
        (tmp_path / f"{method}_data.py").write_text(MODULE.format(method))
    words = "--config-dir=conf", "--multirun", "experiment=mine", "data._target_=forkserver_data.Data,fork_data.Data"
    code, output = finish(command("train", tmp_path, *words))
    assert code == 0, output
    assert (tmp_path / "starts").read_text().splitlines() == ["forkserver False"] * 2 + ["fork False"] * 2
