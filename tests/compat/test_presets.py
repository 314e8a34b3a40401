"""A checkpoint without settings resumes with those that its preset had when its run started."""

import json
from dataclasses import replace

import lightning as L
import pytest
import torch

from lightning_slowmo import PRESETS, DiLoCo, Engine, Sign, SignTopK, SparseLoCo, SQuARM, Threshold, Workers
from lightning_slowmo.engine.migrations.presets import OF_0_17, UP_TO, preset_of
from lightning_slowmo.presets import SIMULATED
from lightning_slowmo.runtime.settings import plain, rebuilt, resumed, stored
from lightning_slowmo.strategies.lightning.arguments import with_settings
from tests.compat import runs
from tests.compat.archives import archive


@pytest.mark.parametrize("name", OF_0_17)
def test_the_table_has_every_setting_of_every_release(name):
    assert OF_0_17[name].keys() == plain(SIMULATED[name]).keys(), "Enter the value that keeps the behaviour of 0.17."
    for release in ((0, 17), *UP_TO):
        assert plain(rebuilt(preset_of(release, name))) == preset_of(release, name)


class SaveLater(L.Callback):
    def __init__(self, path):
        self.path = path

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == runs.SAVED_AT + 3:
            trainer.save_checkpoint(self.path)


@pytest.mark.parametrize(
    ("version", "name", "changed"),
    [
        ("0.4", "lean", {}),
        ("0.5", "lean", {}),
        ("0.17", "diloco", {"outer_lr": 0.2}),
        ("0.17", "sparse_loco", {}),
    ],
)
def test_a_run_continues_through_two_resumes_after_its_preset_has_changed(
    version, name, changed, tmp_path, monkeypatch
):
    with archive(version) as files:
        files.extractall(tmp_path, filter="data")
    monkeypatch.setitem(PRESETS, name, replace(PRESETS[name], **changed))
    runs.fit(name, resume=str(tmp_path / f"{name}.ckpt"), callbacks=[SaveLater(tmp_path / "again.ckpt")])
    losses = runs.fit(name, resume=str(tmp_path / "again.ckpt"))["losses"]
    before = json.loads((tmp_path / f"{name}.json").read_text())["losses"]
    assert len(losses) == 2 * (runs.STEPS - runs.SAVED_AT - 3)
    assert losses == pytest.approx({step: before[step] for step in losses}, rel=1e-9)


def resumed_from(version, algorithm, **keywords):
    """Return the configuration with which an engine resumes a run that a version has started."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(3))])
    engine = Engine(with_settings("a test", algorithm, keywords), [optimizer], Workers())
    state = engine.shared_state() | {"version": "0.17.0", "started_with": version}
    del state["settings"]
    engine.load_state(state)
    return engine.algorithm


def test_a_run_of_0_11_keeps_its_sparse_signs_and_its_period_unless_others_are_passed():
    then = SQuARM(sync_every=5, compressor=SignTopK(0.01), trigger=PRESETS["squarm_sgd"].trigger)
    assert resumed_from("0.11.0", "squarm_sgd") == then
    assert resumed_from("0.11.0", "squarm_sgd", compressor=Sign()) == replace(then, compressor=Sign())
    assert resumed_from("0.12.0", "squarm_sgd") == replace(then, sync_every=2, compressor=SignTopK(1.0))


def test_a_run_of_0_17_keeps_the_period_of_diloco_and_the_divisor_of_sparse_loco():
    assert resumed_from("0.17.0", "diloco") == DiLoCo(500) != PRESETS["diloco"]
    assert resumed_from("0.17.0", "sparse_loco") == SparseLoCo(divide_by="workers") != PRESETS["sparse_loco"]


def test_squarm_has_its_presets_defaults_but_a_saved_run_keeps_those_that_it_had():
    assert SQuARM() == PRESETS["squarm_sgd"] == SQuARM("ring", 2, SignTopK(1.0), None, Threshold(2.5, 1.5, 100))
    then = SQuARM("ring", 5, SignTopK(0.01), trigger=Threshold())
    assert resumed_from("0.17.0", SQuARM()) == resumed(SQuARM(), stored(then)) == then
    with pytest.warns(UserWarning, match="sync_every=2 instead of 5"):
        assert resumed(SQuARM("ring", 2), stored(then)) == replace(then, sync_every=2)


def test_an_object_wins_with_a_warning_if_a_default_that_it_has_was_another():
    with pytest.warns(UserWarning, match=r"the defaults of version 0.17: sync_every=30 instead of 500\. "):
        assert resumed_from("0.17.0", DiLoCo(outer_lr=0.5)) == DiLoCo(30, outer_lr=0.5)
