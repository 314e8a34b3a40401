"""Compressed algorithms in a Trainer: they train, agree, and resume bit for bit."""

from functools import partial

import lightning as L
import pytest
import torch

from lightning_slowmo import (
    QPRSGD,
    APMSqueeze,
    DiLoCo,
    Gossip,
    SensedSGD,
    SketchedSGD,
    SlowMo,
    SlowMoStrategy,
    SQuARM,
    Threshold,
)
from lightning_slowmo.compression import QSGD, Sign, SignTopK, TopK
from tests.harness import run_trainers
from tests.strategies.models import Regression, all_finite, data, numbers, trainer

ALGORITHMS = {
    "qprsgd": QPRSGD(3, QSGD(3, norm="max", bucket=64)),
    "qprsgd_gossip": QPRSGD(3, QSGD(3, norm="max", bucket=64), "gossip"),
    "slowmo": SlowMo(sync_every=3, compressor=TopK(0.2)),
    "squarm": SQuARM("ring", 2, Sign(), 0.3, Threshold(0.5)),
    "apmsqueeze": APMSqueeze(5),
    "sketched": SketchedSGD(k=3, columns=4, uncompressed_below=5),
    "sensed": SensedSGD(0.5, 0.1, uncompressed_below=5),
}
OPTIMIZERS = {"apmsqueeze": {"adam": True}, "sketched": {"momentum": 0.0}, "sensed": {"momentum": 0.0}}


def interrupted_and_not(rank, size, folder):
    """Two epochs at once, and one and one; the checkpoint lies in the middle of a period."""
    models = {}
    for name, algorithm in ALGORITHMS.items():
        path = f"{folder}/{name}.ckpt"
        optimizer = {"momentum": 0.9} | OPTIMIZERS.get(name, {})
        whole, first, second = (Regression(lr=0.02, **optimizer) for _ in range(3))
        trainer(size, SlowMoStrategy(algorithm)).fit(whole, data(rank))
        half = trainer(size, SlowMoStrategy(algorithm), max_steps=8, callbacks=[SaveAt(path)])
        half.fit(first, data(rank))
        trainer(size, SlowMoStrategy(algorithm)).fit(second, data(rank), ckpt_path=path)
        models[name] = numbers(whole), numbers(second)
    return models


class SaveAt(L.Callback):
    """Saves at the end of the first epoch."""

    def __init__(self, path):
        self.path = path

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch == 0:
            trainer.save_checkpoint(self.path)


@pytest.mark.slow
@pytest.mark.processes
def test_every_compressed_algorithm_trains_agrees_and_resumes_bit_for_bit(tmp_path):
    first, second = run_trainers(2, interrupted_and_not, 2, str(tmp_path))
    assert first == second
    for name, (whole, resumed) in first.items():
        assert all_finite(whole), name
        assert whole == resumed, name


# Other numbers of workers ---------------------------------------------------------------------------------------------

ELSEWHERE = {
    "qprsgd": QPRSGD(3, Sign("l1"), "two_shot", error_feedback=True),
    "qprsgd_gossip": QPRSGD(3, QSGD(3, norm="max", bucket=64), "gossip"),
    "slowmo": SlowMo(sync_every=3, compressor=TopK(0.2)),
    "squarm": SQuARM("complete", 2, SignTopK(0.2), trigger=Threshold(0.5)),
    "choco": SQuARM("ring", 1, Sign("l1"), trigger=Threshold()),
    "apmsqueeze": APMSqueeze(5),
    "apmsqueeze in the warm-up": APMSqueeze(11),
}


def optimizer_of(name):
    return {"adam": True, "lr": 0.01} if "apmsqueeze" in name else {"momentum": 0.5, "lr": 0.01}


class Onwards(Regression):
    """Remembers the model with which training goes on, on this worker and in the mean."""

    def on_train_start(self):
        self.start = numbers(self)
        engine = self.trainer.strategy.engine
        engine.enter_consensus(exact=True)  # with a compressor, the average for a validation is quantized
        self.mean = numbers(self)
        engine.leave_consensus()


def save_elsewhere(rank, size, folder):
    for name, algorithm in ELSEWHERE.items():
        saving = SaveAt(f"{folder}/{name}.ckpt")
        fitting = trainer(size, SlowMoStrategy(algorithm), max_epochs=1, callbacks=[saving])
        fitting.fit(Regression(**optimizer_of(name)), data(rank))


def go_on_elsewhere(rank, size, folder):
    results = {}
    for name, algorithm in ELSEWHERE.items():
        module = Onwards(**optimizer_of(name))
        fitting = trainer(size, SlowMoStrategy(algorithm), max_epochs=6)
        fitting.fit(module, data(rank), ckpt_path=f"{folder}/{name}.ckpt")
        results[name] = module.start, numbers(module), fitting.global_step
    return results


def loss(model, workers=4):
    """Mean squared error of a model over the data of that many workers."""
    module = Regression()
    pairs = zip(module.state_dict().items(), model, strict=True)
    module.load_state_dict({name: torch.tensor(values).view_as(tensor) for (name, tensor), values in pairs})
    with torch.no_grad():
        return float(torch.stack([module.loss(batch) for rank in range(workers) for batch in data(rank)]).mean())


@pytest.mark.slow
@pytest.mark.processes
def test_another_number_of_workers_resumes_from_the_averaged_model_and_converges(tmp_path):
    run_trainers(3, save_elsewhere, 3, str(tmp_path))
    results = run_trainers(2, go_on_elsewhere, 2, str(tmp_path))
    for name in ELSEWHERE:
        weights = torch.load(tmp_path / f"{name}.ckpt", weights_only=True)["state_dict"].values()
        start, end, steps = results[0][name]
        assert start == [value.double().flatten().tolist() for value in weights], name
        assert steps == 48, name
        assert results[1][name][1] == end, name
        assert loss(end) < 0.6 * loss(start), (name, loss(start), loss(end))


# Other settings -------------------------------------------------------------------------------------------------------

SETTINGS = [
    (SlowMo(sync_every=3), SlowMo(sync_every=3, compressor=TopK(0.2))),
    (DiLoCo(3), DiLoCo(3, compressor=Sign("l2"))),
    (QPRSGD(3), QPRSGD(3, transport="gossip")),
    (QPRSGD(3, transport="two_shot"), QPRSGD(3, transport="two_shot", error_feedback=True)),
    (DiLoCo(3), DiLoCo(3, outer_optimizer=partial(torch.optim.SGD, lr=0.5))),
    (SlowMo(Gossip("ring"), 3), SlowMo(Gossip("ring"), 3, average=False)),
]


class Saved(Regression):
    """Remembers this worker's local model after the last step."""

    def on_train_batch_end(self, *_):
        self.local = numbers(self)


def save_with_one_resume_with_the_other(rank, folder):
    results = {}
    for index, pair in enumerate(SETTINGS):
        for saves, resumes in (pair, pair[::-1]):
            path = f"{folder}/checkpoint.ckpt"
            saved = Saved()
            trainer(2, SlowMoStrategy(saves), max_epochs=1, callbacks=[SaveAt(path)]).fit(saved, data(rank))
            module = Onwards()
            trainer(2, SlowMoStrategy(resumes), max_epochs=2).fit(module, data(rank), ckpt_path=path)
            results[index, saves == pair[0]] = (module.start, saved.local), numbers(module)
    return results


@pytest.mark.slow
@pytest.mark.processes
def test_a_resume_with_other_settings_starts_from_each_workers_local_model(tmp_path):
    first, second = run_trainers(2, save_with_one_resume_with_the_other, str(tmp_path))
    assert len(first) == 2 * len(SETTINGS)
    for case, (_, end) in first.items():
        for resumed, saved in (first[case][0], second[case][0]):
            assert resumed == saved, case
        assert all_finite(end)
        assert end == second[case][1]
