"""Dataloaders without a length, and those with a state, beside ``ddp``: resumed after every batch of an epoch."""

from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_slowmo import SlowMoStrategy
from tests.harness import busy, run_trainers
from tests.pairwise import each_value
from tests.strategies.models import Regression, data, trainer
from tests.strategies.streams import StatefulList, StatefulStream, Stream

pytestmark = pytest.mark.processes

BATCHES = 4


def of_torchdata(dataset):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(dataset, batch_size=None)


LOADERS = {
    "stream": lambda batches: DataLoader(Stream(batches), batch_size=None),
    "stateful stream": StatefulStream,
    "stateful with a length": StatefulList,
    "StatefulDataLoader of a stream": lambda batches: of_torchdata(Stream(batches)),
    "StatefulDataLoader with a length": of_torchdata,
}


class Recording(Regression):
    """Records its batches, validations, and logged values that depend on the data alone."""

    def __init__(self):
        super().__init__()
        self.events, self.reduced = [], []

    def training_step(self, batch, batch_idx):
        value = batch[1].sum()
        self.events.append(("step", self.current_epoch, batch_idx, self.global_step, value.item()))
        self.log("of_step", value, sync_dist=True, reduce_fx="sum")
        self.log("of_epoch", value, sync_dist=True, on_step=False, on_epoch=True, batch_size=4)
        self.reduced.append(self.trainer.strategy.reduce(torch.ones(()), reduce_op="sum").item())
        return super().training_step(batch, batch_idx)

    def on_train_batch_end(self, *_):
        self.reduced.append(self.trainer.callback_metrics["of_step"].item())

    def on_validation_end(self):
        self.events.append(("validation", self.global_step))

    def on_train_epoch_end(self):
        self.events.append(("epoch", self.global_step, float(self.trainer.callback_metrics.get("of_epoch", 0))))


def fit(rank, loader, strategy, folder, interval, ckpt_path=None):
    """Return the events with the checkpoints' names, and the values reduced in steps."""
    module, saver = Recording(), ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=1)
    fitting = trainer(2, strategy, callbacks=[saver], enable_checkpointing=True, val_check_interval=interval)
    fitting.fit(module, LOADERS[loader](list(data(rank, 4 * BATCHES))), data(9, 4), ckpt_path=ckpt_path)
    saved = sorted(path.name for path in folder.glob("*.ckpt"))
    return [*module.events, saved], module.reduced


def fit_and_resume(rank, loader, preset, interval, folder):
    strategies = {
        "ddp": lambda: "ddp",
        "default": lambda: SlowMoStrategy(preset, timeout=20 * busy()),
        "equal": lambda: SlowMoStrategy(preset, timeout=20 * busy(), equal_streams=True),
    }
    results = {}
    for name, make in strategies.items():
        top = Path(folder, name)
        results[name] = [fit(rank, loader, make(), top / "whole", interval)]
        for step in range(1, BATCHES + 1):
            results[name].append(fit(rank, loader, make(), top / str(step), interval, top / f"whole/step={step}.ckpt"))
    return results


def cases():
    """Each loader trains with lean, which validates within an epoch, and with one of two other presets."""
    for loader, other in each_value(LOADERS, ("sgp", "slowmo")):
        for preset, interval in (("lean", 2), (other, 1.0)):
            in_ci = (loader, preset) == ("stateful stream", "slowmo")
            yield pytest.param(loader, preset, interval, marks=() if in_ci else pytest.mark.slow)


@pytest.mark.parametrize(("loader", "preset", "interval"), list(cases()))
def test_steps_validations_checkpoints_and_logged_values_are_those_of_ddp(loader, preset, interval, tmp_path):
    for results in run_trainers(2, fit_and_resume, loader, preset, interval, tmp_path):
        for step, (ddp, default, equal) in enumerate(zip(*results.values(), strict=True)):
            assert default == equal == ddp, f"resumed after step {step}"
