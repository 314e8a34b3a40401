"""A CheckpointIO that writes somewhere else than the path says, as those for object storage do."""

import io

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import CheckpointIO

from lightning_slowmo import SimulatedStrategy, SlowMo
from tests.strategies.models import Regression, data, trainer


class InMemory(CheckpointIO):
    def __init__(self):
        self.files = {}

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        torch.save(checkpoint, file := io.BytesIO())
        self.files[str(path)] = file.getvalue()

    def load_checkpoint(self, path, map_location=None, weights_only=None):
        return torch.load(io.BytesIO(self.files[str(path)]))

    def remove_checkpoint(self, path):
        del self.files[str(path)]


@pytest.mark.parametrize("weights_only", [False, True])
def test_old_per_worker_files_are_removed_through_the_plugin(tmp_path, weights_only):
    plugin = InMemory()
    options = {"save_top_k": 2, "monitor": "step", "mode": "max", "save_weights_only": weights_only}
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, **options)
    strategy = SimulatedStrategy(SlowMo(sync_every=2), workers=2, checkpoint_io=plugin)
    trainer(1, strategy, callbacks=[saving], enable_checkpointing=True, max_steps=6).fit(Regression(), data(0))
    forms = ["{}", *(f".slowmo/workers/{{}}.slowmo/rank{rank}.state" for rank in (0, 1) if not weights_only)]
    assert set(plugin.files) == {f"{tmp_path}/{form.format(f'step={n}.ckpt')}" for n in (5, 6) for form in forms}
