"""Checkpoints store the version that saved them, and the one whose presets their run keeps."""

import json
from dataclasses import replace

import lightning as L
import pytest
import torch

from lightning_slowmo import PRESETS, Engine, Sign, SignTopK, SlowMo, SQuARM, Workers
from lightning_slowmo.version import __version__
from tests.compat import runs
from tests.compat.archives import archive


class SaveLater(L.Callback):
    def __init__(self, path):
        self.path = path

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == runs.SAVED_AT + 3:
            trainer.save_checkpoint(self.path)


def versions(path):
    state = torch.load(path, weights_only=True)["slowmo"]["state"]
    return state["version"], state["started_with"]


def test_a_new_run_stores_this_version(tmp_path):
    runs.fit("lean", save=str(tmp_path / "new.ckpt"))
    assert versions(tmp_path / "new.ckpt") == (__version__,) * 2


@pytest.mark.parametrize("version", ["0.4", "0.5", "0.6", "0.7"])
def test_an_old_run_keeps_its_settings_through_a_second_resume(version, tmp_path):
    with archive(version) as files:
        files.extractall(tmp_path, filter="data")
    runs.fit("lean", resume=str(tmp_path / "lean.ckpt"), callbacks=[SaveLater(tmp_path / "again.ckpt")])
    assert versions(tmp_path / "again.ckpt") == (__version__, "0.7.0" if version == "0.7" else version)
    losses = runs.fit("lean", resume=str(tmp_path / "again.ckpt"))["losses"]
    before = json.loads((tmp_path / "lean.json").read_text())["losses"]
    assert len(losses) == 2 * (runs.STEPS - runs.SAVED_AT - 3)
    assert losses == pytest.approx({name: before[name] for name in losses}, rel=1e-9)


SQUARM = PRESETS["squarm_sgd"]
SQUARM_OF_0_11 = SQuARM(trigger=SQUARM.trigger)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (SQUARM, SQUARM_OF_0_11),
        (PRESETS["choco_sgd"], SQuARM(sync_every=1)),
        (SlowMo(SQUARM, 20), SlowMo(SQUARM_OF_0_11, 20)),
        (replace(SQUARM, compressor=Sign()), replace(SQUARM_OF_0_11, compressor=Sign())),
        (SQUARM, replace(SQUARM_OF_0_11, sync_every=SQUARM.sync_every)),
        (SQuARM(sync_every=1, compressor=SignTopK(1.0)),) * 2,
    ],
    ids=["squarm_sgd", "choco_sgd", "under slowmo", "own compressor", "own period", "equal to today's preset"],
)
def test_a_run_of_0_11_keeps_the_sparse_signs_and_the_period_that_its_preset_had(written, meant, monkeypatch):
    def engine_for(algorithm):
        return Engine(algorithm, [torch.optim.SGD([torch.nn.Parameter(torch.ones(3))])], Workers())

    saved_now = engine_for(meant).shared_state()
    with monkeypatch.context() as patch:
        patch.setattr("lightning_slowmo.engine.replica.__version__", "0.11.0")
        saved = engine_for(meant).shared_state()
    for state, expected in ((saved, meant), (saved_now, written)):
        for _ in range(2):  # also through a second resume
            engine = engine_for(written)
            engine.load_state(state)
            assert engine.algorithm == expected
            state = engine.shared_state()
