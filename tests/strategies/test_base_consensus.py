"""Validation, test and checkpoints see the mean of the workers, and training does not notice."""

import pytest
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint

from lightning_slowmo import BMUF, LocalSGD, SlowMo, SlowMoStrategy
from tests.harness import run_trainers
from tests.strategies.models import Regression, all_finite, data, distance, numbers, trainer

EXACT = 1e-6  # the mean of float32 numbers, computed in float64 here


class Watched(Regression):
    """Remembers each rank's own model after every batch, and the model that is validated."""

    def __init__(self, **arguments):
        super().__init__(batch_norm=True, **arguments)
        self.trained, self.validated, self.metrics = [], [], []

    def on_train_batch_end(self, *_):
        self.trained.append(numbers(self))

    def on_validation_epoch_end(self):
        self.validated.append((len(self.trained), self.training, numbers(self)))

    def on_validation_end(self):
        self.metrics.append(float(self.trainer.callback_metrics["val_loss"]))


def mean(first, second):
    return [[(a + b) / 2 for a, b in zip(x, y, strict=True)] for x, y in zip(first, second, strict=True)]


def train(rank, algorithm, validate, folder=None):
    module = Watched()
    arguments = {"limit_val_batches": 0}
    if validate:
        saving = ModelCheckpoint(folder, "{step}", monitor="val_loss", save_top_k=-1, save_on_train_epoch_end=False)
        arguments = {"val_check_interval": 3, "callbacks": saving, "enable_checkpointing": True}
    fitting = trainer(2, SlowMoStrategy(algorithm), **arguments)
    fitting.fit(module, data(rank), data(9, 8) if validate else None)
    tested = fitting.test(module, data(9, 8), verbose=False)
    return module.trained, module.validated, module.metrics, numbers(module), tested


def train_with_and_without_validation(rank, folder):
    algorithms = LocalSGD(5), SlowMo(sync_every=5), BMUF(sync_every=5)
    return [
        (train(rank, algorithm, True, f"{folder}/{i}"), train(rank, algorithm, False))
        for i, algorithm in enumerate(algorithms)
    ]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("consensus")
    return folder, run_trainers(2, train_with_and_without_validation, str(folder))


@pytest.mark.processes
def test_training_is_bit_identical_with_and_without_validation(runs):
    for ranks in runs[1]:
        for validating, without in ranks:
            assert validating[0] == without[0]
            assert validating[3] == without[3]
            assert len(validating[1]) == 4
            assert not without[1]


@pytest.mark.processes
def test_validation_sees_the_mean_of_the_workers_with_their_batch_norm_statistics(runs):
    for (first, _), (second, _) in zip(*runs[1], strict=True):
        for (step, training, seen), (_, _, seen_there) in zip(first[1], second[1], strict=True):
            assert not training
            assert seen == seen_there
            own, other = first[0][step - 1], second[0][step - 1]
            assert distance(own, other) > 1e-3  # else there is nothing to agree on
            assert distance(seen, mean(own, other)) < EXACT
        assert first[2] == second[2]
        assert len(set(first[2])) > 1


@pytest.mark.processes
def test_checkpoints_hold_the_model_that_was_validated(runs):
    for index, (first, _) in enumerate(runs[1][0]):
        for step, _, seen in first[1]:
            file = runs[0] / str(index) / f"step={step}.ckpt"
            state = torch.load(file, weights_only=True)["state_dict"]
            assert [value.double().flatten().tolist() for value in state.values()] == seen


@pytest.mark.processes
def test_all_ranks_end_with_the_mean_including_buffers(runs):
    for (first, _), (second, _) in zip(*runs[1], strict=True):
        assert first[3] == second[3]
        assert distance(first[3], mean(first[0][-1], second[0][-1])) < EXACT
        assert distance(first[0][-1], second[0][-1]) > 1e-3
        assert first[4] == second[4]  # metrics of trainer.test


def train_from_a_rate_of_zero(rank):
    models = []
    for adam in (False, True):
        module = Regression(warm_up=6, adam=adam)
        trainer(2, SlowMoStrategy(SlowMo(sync_every=1)), max_epochs=1).fit(module, data(rank))
        models.append(numbers(module))
    return models


@pytest.mark.processes
def test_a_learning_rate_of_zero_in_warm_up_gives_finite_equal_models():
    first, second = run_trainers(2, train_from_a_rate_of_zero)
    assert first == second
    start = numbers(Regression())
    for model in first:
        assert all_finite(model)
        assert distance(model, start) > 1e-2


# Exports --------------------------------------------------------------------------------------------------------------


class Export(Callback):
    """Keeps each rank's own model and, from the context, the consensus; rank 0 writes a file."""

    def __init__(self, folder):
        self.folder, self.own, self.held, self.after = folder, [], [], []

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step % 5 == 3:
            self.export(trainer, module)

    def on_train_epoch_end(self, trainer, module):
        self.export(trainer, module)

    def on_train_end(self, trainer, module):
        self.export(trainer, module)

    def on_validation_epoch_end(self, trainer, module):
        before = numbers(module)
        with trainer.strategy.consensus():  # it is held already
            assert numbers(module) == before
        assert numbers(module) == before

    def export(self, trainer, module):
        self.own.append(numbers(module))
        with trainer.strategy.consensus():
            self.held.append(numbers(module))
            if trainer.is_global_zero:
                torch.save(module.state_dict(), f"{self.folder}/{len(self.held)}.pt")
            trainer.save_checkpoint(f"{self.folder}/saved.ckpt")
            assert numbers(module) == self.held[-1]
        self.after.append(numbers(module))


def export(rank, folder):
    results = []
    for callbacks in ([Export(folder)], []):
        module = Regression(batch_norm=True)
        fitting = trainer(2, SlowMoStrategy(SlowMo(sync_every=4)), callbacks=callbacks)
        with fitting.strategy.consensus():  # before fit there is nobody to meet
            pass
        fitting.fit(module, data(rank), data(9, 8))
        with fitting.strategy.consensus():
            final = numbers(module)
        results += [final, *((c.own, c.held, c.after) for c in callbacks)]
    return results


@pytest.mark.processes
def test_exporting_the_averaged_model_from_any_hook_does_not_change_training(tmp_path):
    first, second = run_trainers(2, export, str(tmp_path))
    assert first[0] == second[0] == first[2] == second[2]
    assert len(first[1][0]) == 3 + 2 + 1
    (owns, helds, _), (others, helds_there, _) = first[1], second[1]
    assert helds == helds_there
    for index, (own, other, held) in enumerate(zip(owns, others, helds, strict=True)):
        mean = [[(a + b) / 2 for a, b in zip(x, y, strict=True)] for x, y in zip(own, other, strict=True)]
        assert distance(held, mean) < 1e-6
        state = torch.load(tmp_path / f"{index + 1}.pt", weights_only=True)
        assert [value.double().flatten().tolist() for value in state.values()] == held
    assert any(distance(own, other) > 1e-3 for own, other in zip(owns, others, strict=True))
    assert (first[1][0], second[1][0]) == (first[1][2], second[1][2])
