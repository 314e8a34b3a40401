"""Lightning's callbacks and the Trainer's other entry points: all ranks decide, save and end alike."""

import warnings
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint, StochasticWeightAveraging
from lightning.pytorch.tuner import Tuner

from lightning_slowmo import SlowMo, SlowMoStrategy
from tests.harness import busy, run_trainers
from tests.strategies.models import Regression, all_finite, data, distance, numbers, trainer

SYNC_EVERY = 3


class Watched(Regression):
    """Keeps what each rank has after each step, and the model and the metric that are validated."""

    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.trained, self.validated = [], []

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.log("train_loss", loss, on_step=False, on_epoch=True)  # not synced: every rank has its own
        return loss

    def on_train_batch_end(self, *_):
        self.trained.append(numbers(self))

    def on_validation_epoch_start(self):  # after callbacks have put their averages in
        self.validated.append(numbers(self))


def fit(rank, callbacks=None, module=None, strategy=None, val_seed=None, **arguments):
    """Each rank validates on data of its own, unless a seed is given: their metrics differ too."""
    module = module or Watched()
    strategy = strategy or SlowMoStrategy(SlowMo(sync_every=SYNC_EVERY))
    arguments = {"max_epochs": 3, "enable_checkpointing": "ckpt" in arguments, "callbacks": callbacks} | arguments
    resume = arguments.pop("ckpt", None) or None
    fitting = trainer(2, strategy, **arguments)
    validation = data(100 + rank if val_seed is None else val_seed, 8)
    fitting.fit(module, data(rank), validation, ckpt_path=resume)
    return module, fitting


def weights(path):
    state = torch.load(path, weights_only=True)["state_dict"]
    return [value.double().flatten().tolist() for value in state.values()]


# EarlyStopping --------------------------------------------------------------------------------------------------------


def stop_early(rank):
    """A metric that gets worse on one rank, or on both."""
    results = {}

    class Worse(Watched):
        def validation_step(self, batch, batch_idx):
            self.log("worse", float(self.current_epoch) * (1 if self.global_rank in self.ranks else -1))

        def on_train_epoch_end(self):
            self.log("worse at the end", float(self.current_epoch) * (1 if self.global_rank in self.ranks else -1))

    for name, monitor, ranks in (
        ("validation, both", "worse", (0, 1)),
        ("validation, one", "worse", (1,)),
        ("epoch end, both", "worse at the end", (0, 1)),
        ("epoch end, one", "worse at the end", (0,)),
    ):
        module = Worse()
        module.ranks = ranks
        at_end = monitor == "worse at the end"
        stopping = EarlyStopping(monitor, patience=1, check_on_train_epoch_end=at_end)
        _, fitting = fit(rank, [stopping], module, max_epochs=5)
        results[name] = fitting.global_step, numbers(module)
    return results


@pytest.mark.processes
def test_early_stopping_stops_all_ranks_at_the_same_step():
    first, second = run_trainers(2, stop_early)
    assert first == second
    # The second of five epochs is worse than the first, and that is enough, if any rank thinks so.
    assert {name: steps for name, (steps, _) in first.items()} == dict.fromkeys(first, 16)


# ModelCheckpoint ------------------------------------------------------------------------------------------------------

MODES = {
    "top 2 of validations": {"monitor": "val_loss", "save_top_k": 2, "filename": "{step}-{val_loss:.4f}"},
    "top 1 at epoch ends, by a local metric": {"monitor": "train_loss", "save_on_train_epoch_end": True},
    "all, by steps": {"every_n_train_steps": 5, "save_top_k": -1},
    "by steps at syncs": {"every_n_train_steps": SYNC_EVERY * 2, "save_top_k": -1},
    "by epochs": {"every_n_epochs": 2, "save_top_k": -1},
    "weights only": {"save_weights_only": True, "save_top_k": -1},
    "last alone": {"save_top_k": 0, "save_last": True},
    "last as a link": {"save_top_k": 1, "save_last": "link"},
    "none": {"save_top_k": 0},
}


class Saves(ModelCheckpoint):
    """Notes at which step each file was written; the same name may be written again."""

    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.at = {}

    def _save_checkpoint(self, trainer, filepath):
        self.at[Path(filepath).name] = trainer.global_step
        super()._save_checkpoint(trainer, filepath)


def save_in_all_modes(rank, folder):
    results = {}
    for name, mode in MODES.items():
        saving = Saves(dirpath=f"{folder}/{name}", **({"filename": "{step}"} | mode))
        module, fitting = fit(rank, [saving], ckpt="")
        results[name] = module.trained, saving.at, numbers(module), fitting.global_step
    return results


def resume_from(rank, folder):
    """Resume from what is to be resumed from, in each mode that has it."""
    results = {}
    for name in ("last alone", "last as a link"):
        module, _ = fit(rank, ckpt=f"{folder}/{name}/last.ckpt", max_epochs=4, enable_checkpointing=False)
        results[name] = numbers(module)
    results["in one go"] = numbers(fit(rank, max_epochs=4)[0])
    return results


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("modes")
    return folder, run_trainers(2, save_in_all_modes, str(folder), limit=120)


def mean(first, second):
    return [[(a + b) / 2 for a, b in zip(x, y, strict=True)] for x, y in zip(first, second, strict=True)]


@pytest.mark.processes
@pytest.mark.parametrize("mode", MODES)
def test_every_mode_of_model_checkpoint_saves_the_mean_of_the_workers_and_leaves_nothing_else(saved, mode):
    folder, ranks = saved
    (first, at, end, steps), (second, _, end_there, _) = (results[mode] for results in ranks)
    assert (end, steps) == (end_there, 24)
    files = {file.name: file for file in (folder / mode).glob("*.ckpt")}
    expected = {
        "top 2 of validations": 2,
        "top 1 at epoch ends, by a local metric": 1,
        "all, by steps": 4,
        "by steps at syncs": 4,
        "by epochs": 1,
        "weights only": 3,
        "last alone": 1,
        "last as a link": 2,
        "none": 0,
    }
    assert len(files) == expected[mode]
    for name, file in files.items():
        step = at[file.resolve().name]
        assert distance(weights(file), mean(first[step - 1], second[step - 1])) < 1e-6, name
    beside = {file.name for file in (folder / mode).glob(".slowmo/workers/*")}
    owners = {f"{name}.slowmo" for name, file in files.items() if not file.is_symlink()}
    assert beside == (set() if mode == "weights only" else owners)


@pytest.mark.processes
def test_resuming_the_last_checkpoint_equals_an_uninterrupted_run(saved):
    results = run_trainers(2, resume_from, str(saved[0]))
    assert results[0] == results[1]
    assert results[0]["last alone"] == results[0]["last as a link"] == results[0]["in one go"]


# Averages of weights --------------------------------------------------------------------------------------------------


def average_stochastically(rank):
    results = {}
    for name, batch_norm in (("plain", False), ("BatchNorm", True)):
        swa = StochasticWeightAveraging(swa_lrs=0.02, swa_epoch_start=2, annealing_epochs=1)
        module, fitting = fit(rank, [swa], Watched(batch_norm=batch_norm), max_epochs=4)
        results[name] = {
            "end": numbers(module),
            "averages": module.trained[-1] if batch_norm else numbers(swa._average_model),
            "batches": len(module.trained),
            "syncs": fitting.strategy.report.count,
        }
    return results


@pytest.mark.processes
def test_stochastic_weight_averaging_ends_with_the_mean_of_the_workers_averages():
    first, second = run_trainers(2, average_stochastically)
    for name, batches in (("plain", 32), ("BatchNorm", 40)):
        ours, theirs = first[name], second[name]
        assert ours["batches"] == batches
        # For BatchNorm's statistics there is one epoch more, at whose end Lightning counts a step, the 33rd.
        assert ours["syncs"] == theirs["syncs"] == {"plain": 10, "BatchNorm": 11}[name]
        assert ours["end"] == theirs["end"]
        # The callback's model is averaged, and no forward pass has synced the module's statistics.
        assert (distance(ours["averages"], theirs["averages"]) > 1e-4) == (name == "BatchNorm")
        assert distance(ours["end"], mean(ours["averages"], theirs["averages"])) < 1e-6


class OwnAverage(Callback):
    """Keeps a flattened moving average, and copies it into the module for validations, if ``swaps``."""

    def __init__(self, swaps):
        self.swaps, self.average, self.local = swaps, None, None

    def on_train_batch_end(self, trainer, module, *_):
        self.strategy, weights = trainer.strategy, [p.detach().flatten() for p in module.parameters()]
        self.average = [old.lerp(new, 0.3) for old, new in zip(self.average or weights, weights, strict=True)]

    def on_validation_start(self, trainer, module):
        self.local, self.kept = [x.flatten().tolist() for x in self.average], deepcopy(module.state_dict())
        for p, average in zip(module.parameters(), self.average if self.swaps else (), strict=False):
            p.data.copy_(average.view_as(p))

    def on_validation_batch_start(self, trainer, module, *_):
        self.validated = numbers(module)

    def on_validation_end(self, trainer, module):
        module.load_state_dict(self.kept)

    def state_dict(self):
        return {"average": [self.strategy.reduce(x.clone(), reduce_op="mean") for x in self.average]}


def keep_own_average(rank, path):
    ends = []
    for swaps in (False, True):
        module, own = Regression(), OwnAverage(swaps)
        fitting = trainer(2, SlowMoStrategy(SlowMo(sync_every=5)), callbacks=[own])
        fitting.fit(module, data(rank), data(9, 8))
        ends.append(numbers(module))
    fitting.save_checkpoint(path)
    assert ends[0] == ends[1]
    return own.local, own.validated


@pytest.mark.processes
def test_a_callbacks_own_moving_average_stays_each_workers_unless_it_reduces_it(tmp_path):
    (first, validated), (second, also_validated) = run_trainers(2, keep_own_average, tmp_path / "last.ckpt")
    saved = [x.flatten().tolist() for x in torch.load(tmp_path / "last.ckpt")["callbacks"]["OwnAverage"]["average"]]
    assert distance(first, second) > 1e-3
    assert (validated, also_validated) == (first, second)
    assert distance(saved, mean(first, second)) < 1e-6


# Metrics of each step -------------------------------------------------------------------------------------------------


class LogsEachStep(Regression):
    """Reduces two metrics over the workers at every step."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        for name in ("loss", "twice"):
            self.log(name, loss, on_step=True, sync_dist=True)
        return loss


def listen(rank):
    heard = []
    for module, local in ((LogsEachStep(), False), (LogsEachStep(), True), (Regression(), False)):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            strategy = SlowMoStrategy(SlowMo(sync_every=8), local_metrics=local)
            trainer(2, strategy).fit(module, data(rank), data(9))
        heard.append(sum("local_metrics=True" in str(warning.message) for warning in caught))
    return heard


@pytest.mark.processes
def test_a_metric_all_reduce_at_each_step_warns_once_with_the_fix():
    assert run_trainers(2, listen) == [[1, 0, 0], [0, 0, 0]]  # rank 0 speaks for all


class LogsDistance(Regression):
    """The logged value is least after eleven steps, and less on the first worker."""

    def training_step(self, batch, batch_idx):
        self.log("far", abs(self.trainer.global_step - 10.0) + self.global_rank, on_step=True, sync_dist=True)
        return super().training_step(batch, batch_idx)


def log_with_unequal_data(rank, folder):
    """Metrics of steps, where one worker has more batches than the other."""
    told = []
    for examples, local in ((32, True), (32 + 12 * rank, False)):
        best = ModelCheckpoint(f"{folder}/{local}", "{step}", monitor="far", every_n_train_steps=1)
        strategy = SlowMoStrategy(SlowMo(sync_every=3), local_metrics=local, timeout=20 * busy())
        module, callbacks = LogsDistance(), [best] if local else []
        fitting = trainer(2, strategy, max_epochs=-1, max_steps=20, enable_checkpointing=local, callbacks=callbacks)
        fitting.fit(module, data(rank, examples))
        told.append((best.best_model_path, numbers(module)))
    return told


@pytest.mark.processes
def test_local_metrics_choose_a_checkpoint_and_workers_without_equal_data_do_not_wait(tmp_path):
    first, second = run_trainers(2, log_with_unequal_data, str(tmp_path))
    assert first == second
    assert first[0][0].endswith("step=11.ckpt")


# Other entry points ---------------------------------------------------------------------------------------------------


class Predicting(Watched):
    def predict_step(self, batch, batch_idx):
        return self.net(batch[0]).flatten()


def use_other_entry_points(rank):
    results = {}
    module = Predicting(batch_norm=True, seed=1 + rank)
    fitting = trainer(2, SlowMoStrategy(SlowMo(sync_every=SYNC_EVERY)), max_epochs=1)

    def look():
        validated = fitting.validate(module, data(9, 8), verbose=False)
        tested = fitting.test(module, data(9, 8), verbose=False)
        predicted = torch.cat(fitting.predict(module, data(9, 8))).tolist()
        return validated, tested, predicted, numbers(module)

    results["before"] = look()
    fitting.fit(module, data(rank))
    results["after"] = look()
    once = numbers(module)
    fitting.fit_loop.max_epochs = 2
    fitting.fit(module, data(rank))
    results["again"] = look()
    results["counts"] = fitting.global_step, fitting.strategy.report.count
    # The second fit of the same Trainer is a fit of a new one from where the first ended.
    other = Predicting(batch_norm=True)
    fresh = trainer(2, SlowMoStrategy(SlowMo(sync_every=SYNC_EVERY)), max_epochs=1)
    other.load_state_dict(dict(zip(other.state_dict(), _tensors(once, other), strict=True)))
    fresh.fit(other, data(rank))
    results["fresh"] = numbers(other)
    return results


def _tensors(values, module):
    state = module.state_dict().values()
    return [torch.tensor(value).view(t.shape).to(t.dtype) for value, t in zip(values, state, strict=True)]


@pytest.mark.processes
def test_fit_may_run_twice_with_validate_test_and_predict_before_and_after():
    first, second = run_trainers(2, use_other_entry_points)
    assert first == second
    (before, *_), (after, *_), (again, *_) = first["before"], first["after"], first["again"]
    assert before != after != again
    for stage in ("before", "after", "again"):
        validated, tested, predicted, _ = first[stage]
        assert validated == tested
        assert all_finite([predicted])
    assert first["again"][3] == first["fresh"]
    assert first["counts"][0] == 16


def find_rate(rank, folder):
    module = Watched(lr=0.001)
    fitting = trainer(2, SlowMoStrategy(SlowMo(sync_every=SYNC_EVERY)), max_epochs=1, default_root_dir=folder)
    start = numbers(module)
    found = Tuner(fitting).lr_find(module, data(rank, examples=80), num_training=20, update_attr=True, attr_name="lr")
    tuned = numbers(module)
    fitting.fit(module, data(rank))
    return found.suggestion(), module.hparams.lr, start == tuned, numbers(module)


@pytest.mark.processes
def test_lr_find_suggests_a_rate_restores_the_model_and_leaves_nothing_behind(tmp_path):
    first, second = run_trainers(2, find_rate, str(tmp_path))
    for suggestion, rate, restored, model in (first, second):
        assert 1e-8 < suggestion < 1
        assert rate == suggestion == first[0]
        assert restored
        assert model == first[3]
    assert not list(tmp_path.rglob("*"))
