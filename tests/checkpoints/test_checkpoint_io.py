"""Checkpoints that are not on a disk: behind a CheckpointIO, as for object storage, or on a web server."""

import io
import pickle
from fractions import Fraction
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from threading import Thread

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import CheckpointIO, TorchCheckpointIO

from lightning_slowmo import QuantizedFabricStrategy, QuantizedStrategy, SimulatedStrategy, SlowMo, SlowMoFabricStrategy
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


@pytest.mark.parametrize("plugin", [None, TorchCheckpointIO()])
@pytest.mark.parametrize("make", [SimulatedStrategy, QuantizedStrategy, SlowMoFabricStrategy, QuantizedFabricStrategy])
def test_a_checkpoint_at_a_url_is_unpickled_only_if_the_user_asks_for_it(make, plugin, tmp_path, monkeypatch):
    torch.save(content := {"share": Fraction(1, 3)}, tmp_path / "last.ckpt")
    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path / "hub"))
    strategy = make(checkpoint_io=plugin, **({"workers": 2} if make is SimulatedStrategy else {}))
    if "Fabric" not in make.__name__:
        module = Regression()
        module.trainer = trainer(1, strategy)
        strategy.connect(module)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        load = partial(strategy.load_checkpoint, f"http://127.0.0.1:{server.server_port}/last.ckpt")
        try:
            with pytest.raises(pickle.UnpicklingError, match="Fraction"):
                load(weights_only=None)  # as the Trainer and Fabric call it
            assert load(weights_only=False) == content
            monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
            assert load(weights_only=None) == content
        finally:
            server.shutdown()
