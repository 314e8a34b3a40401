"""After a step that one rank skips, no rank takes more than ``max_steps``, and no scheduler raises for it."""

import pickle
from copy import deepcopy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR, ReduceLROnPlateau

from tests.harness import run_trainers
from tests.loops.schedulers import GivenTheLoss
from tests.strategies.lone_skips import Skipping, fit

SKIP = {(1, 1)}

SKIPS_BEFORE_A_RESUME = (0, 0), (1, 0), (0, 7), (1, 7)
"""Each rank skips the first step, or the last one before the checkpoint."""


def saving(folder):
    return ModelCheckpoint(folder, "{step}", every_n_train_steps=4, save_top_k=-1)


class Copying(Skipping):
    """Checks in each batch that copies of its scheduler are ordinary ones, whatever the original is allowed to do."""

    def on_train_batch_end(self, *_):
        scheduler = self.lr_schedulers()
        for copied in (deepcopy(scheduler), pickle.loads(pickle.dumps(scheduler))):
            assert copied.step.__func__ is OneCycleLR.step
            assert vars(copied).keys() == {"optimizer", *scheduler.state_dict()}


class Finite(LRScheduler):
    """Raises an error after its last step, as many copies of OneCycleLR do."""

    def __init__(self, optimizer, total_steps):
        self.total_steps = total_steps
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch > self.total_steps:
            raise ValueError("The schedule has ended")
        return [rate * (1 - self.last_epoch / self.total_steps) for rate in self.base_lrs]


class WithOwnScheduler(Skipping):
    """Takes 15 steps on each rank, and adopts one more, because every batch has a collective."""

    def __init__(self, total_steps, skips=((1, 1), (0, 7))):
        super().__init__(skips, one_cycle=True)
        self.total_steps = total_steps

    def on_train_batch_end(self, *_):
        dist.barrier()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05)
        self.schedule = Finite(optimizer, self.total_steps)
        return [optimizer], [self.schedule]


class WithPlateauByEpoch(Skipping):
    """Steps a ReduceLROnPlateau after each epoch, and gives it more patience when it resumes."""

    def on_train_batch_end(self, *_):
        dist.barrier()

    def on_train_epoch_end(self):
        self.schedule.step(1.0)

    def on_load_checkpoint(self, checkpoint):
        checkpoint["lr_schedulers"][0]["patience"] = 20

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05)
        self.schedule = ReduceLROnPlateau(optimizer, patience=10)
        return [optimizer], [self.schedule]


class WithSchedulerGivenTheLoss(Skipping):
    """Steps a scheduler that needs an argument together with its optimizer."""

    def training_step(self, batch, index):
        calls = self.calls
        super().training_step(batch, index)
        if self.calls > calls:
            self.schedule.step(1.0)

    def on_train_batch_end(self, *_):
        dist.barrier()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05)
        self.schedule = GivenTheLoss(optimizer, total_steps=None)
        return [optimizer], [self.schedule]


def fit_own_schedulers(rank):
    module = WithOwnScheduler(15)
    found = fit(rank, module)
    with pytest.raises(ValueError, match="The schedule has ended"):
        fit(rank, WithOwnScheduler(14))
    return found, module.schedule.last_epoch


def fit_and_resume(rank, folder, make_module):
    """Train two epochs of eight batches, and then resume after the first. Return both fits and the second module."""
    arguments = {"batches": 8, "max_epochs": 2}
    whole = fit(rank, make_module(), saver=ModelCheckpoint(folder, "{epoch}", save_top_k=-1), **arguments)
    module = make_module()
    return whole, fit(rank, module, ckpt_path=folder / "epoch=0.ckpt", **arguments), module


def resume_own_schedulers(rank, folder):
    before, after = {(1, 1), (0, 3)}, {(1, 8), (0, 10)}
    found = {
        "before": fit_and_resume(rank, folder / "before", lambda: WithOwnScheduler(15, before))[:2],
        "before and after": fit_and_resume(rank, folder / "both", lambda: WithOwnScheduler(14, before | after))[:2],
    }
    for skip in SKIPS_BEFORE_A_RESUME:
        make_module = partial(WithSchedulerGivenTheLoss, {skip})
        found[skip] = fit_and_resume(rank, folder / f"skip {skip[0]} {skip[1]}", make_module)[:2]
    saver = ModelCheckpoint(folder / "no count", "{epoch}")
    fit(rank, WithOwnScheduler(14, ()), batches=8, saver=saver)
    path = folder / "no count" / "epoch=0.ckpt"
    found["no count"] = fit(rank, WithOwnScheduler(14, after), batches=8, max_epochs=2, ckpt_path=path)
    *_, module = fit_and_resume(rank, folder / "plateau", lambda: WithPlateauByEpoch({(1, 3)}))
    return found | {"patience": module.schedule.patience}


def fit_all(rank, folder):
    def run(reduces_in=None, **arguments):
        found = fit(rank, Copying(SKIP, one_cycle=True, reduces_in=reduces_in), **arguments)
        assert OneCycleLR.__getattribute__ is torch.optim.SGD.__getattribute__ is object.__getattribute__
        return found

    return {
        "validation": run(max_steps=8, val_check_interval=4),
        "save": run(max_steps=10, val_check_interval=4, saver=saving(folder / "save")),
        "last save": run(max_steps=4, val_check_interval=4, saver=saving(folder / "last")),
        "collective": run(reduces_in=8, max_steps=8, saver=saving(folder / "collective")),
        "one validates": run(max_steps=7, val_check_interval=4),
    }


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fits")
    first, second = run_trainers(2, fit_all, folder)
    assert all(first[name].weights == second[name].weights for name in first)
    return {name: (first[name], second[name]) for name in first} | {"folder": folder}


pytestmark = pytest.mark.processes


def test_a_rank_that_validates_after_the_last_batch_of_another_stops_with_it(fits):
    assert [(each.calls, each.updates, each.global_step) for each in fits["validation"]] == [(8, 8, 8), (7, 7, 8)]


def test_a_step_whose_count_a_save_has_taken_back_counts_towards_max_steps(fits):
    assert [(each.calls, each.global_step) for each in fits["save"]] == [(10, 10), (10, 10)]
    assert fits["save"][0].saved_steps == [4, 8]


def test_the_checkpoint_at_max_steps_is_saved_although_the_ranks_stop_in_a_validation(fits):
    assert (fits["last save"][0].calls, fits["last save"][0].saved_steps) == (4, [4])


def test_a_rank_that_another_needs_in_a_further_batch_runs_it_without_an_update(fits):
    first, second = fits["collective"]
    assert (first.calls, first.updates, second.updates, first.global_step) == (9, 8, 8, 8)
    assert "runs the remaining batches without an update" in first.warnings
    (scheduler,) = torch.load(fits["folder"] / "collective" / "step=8.ckpt")["lr_schedulers"]
    assert scheduler["last_epoch"] == 8


def test_ranks_that_stop_in_different_batches_validate_together(fits):
    assert [(each.updates, each.global_step) for each in fits["one validates"]] == [(7, 7), (7, 7)]


def test_a_users_scheduler_raises_at_its_end_only_if_it_is_too_short_for_the_ranks_own_steps():
    for found, last_epoch in run_trainers(2, fit_own_schedulers):
        assert (found.calls, found.global_step, last_epoch) == (15, 16, 15)
        assert "stays at its last step after raising ValueError('The schedule has ended')" in found.warnings


@pytest.fixture(scope="module")
def resumes(tmp_path_factory):
    return run_trainers(2, resume_own_schedulers, tmp_path_factory.mktemp("resumes"))


@pytest.mark.parametrize("skips", ["before", "before and after"])
def test_steps_adopted_before_a_resume_do_not_make_a_users_scheduler_raise_after_it(resumes, skips):
    for whole, resumed in (found[skips] for found in resumes):
        assert "stays at its last step" in resumed.warnings
        assert resumed.weights == whole.weights


def test_any_step_of_a_checkpoint_without_a_count_of_adopted_steps_may_have_been_adopted(resumes):
    for resumed in (found["no count"] for found in resumes):
        assert resumed.global_step == 16
        assert resumed.warnings.count("stays at its last step") == 2  # it has adopted one step since the resume


@pytest.mark.parametrize("skip", SKIPS_BEFORE_A_RESUME, ids=str)
def test_a_scheduler_by_step_that_needs_an_argument_resumes_exactly_after_a_skip(resumes, skip):
    for whole, resumed in (found[skip] for found in resumes):
        assert resumed.weights == whole.weights


def test_an_adopted_step_does_not_undo_a_change_to_a_scheduler_by_epoch_at_a_resume(resumes):
    assert [found["patience"] for found in resumes] == [20, 20]
