"""Checkpoints by step continue after a step that one rank skips, or that all skip."""

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint

from tests.harness import run_trainers
from tests.strategies.lone_skips import Skipping, fit

pytestmark = pytest.mark.processes


def fit_all(rank, folder):
    def run(name, module, monitor=None, **arguments):
        saver = ModelCheckpoint(folder / name, "{step}", monitor, every_n_train_steps=8, save_top_k=-1)
        return fit(rank, module, saver=saver, **arguments)

    def gan(*skips):
        return Skipping({*skips}, optimizers=2)

    found = {
        "odd": run("odd", gan((1, 1)), batches=20),
        "monitored": run("monitored", Skipping({(1, 1)}), "val_loss", batches=20, val_check_interval=8),
        "shared": run("shared", gan((0, 1), (1, 1)), batches=20),
        "none": run("none", gan(), batches=20),
        "endless": run("endless", gan((1, 1)), batches=1000, max_steps=40, limit_train_batches=1000),
    }
    first_save = folder / "endless" / f"step={found['endless'].saved_steps[0]}.ckpt"
    return found | {"resumed": run("resumed", gan(), batches=1000, max_steps=40, ckpt_path=first_save)}


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    first, second = run_trainers(2, fit_all, tmp_path_factory.mktemp("fits"))
    assert all(first[name].weights == second[name].weights for name in first)
    return first


def periods(fit):
    return [step // 8 for step in fit.saved_steps]


def test_a_rank_whose_count_passes_over_all_multiples_does_not_stop_the_saves(fits):
    assert periods(fits["odd"]) == [*range(1, fits["odd"].global_step // 8 + 1)]
    assert periods(fits["endless"]) == [1, 2, 3, 4, 5]


def test_a_resumed_run_keeps_making_up_for_missed_saves(fits):
    assert fits["resumed"].saved_steps == fits["endless"].saved_steps[1:]


def test_a_save_that_one_rank_defers_to_the_validation_is_made_by_all(fits):
    assert periods(fits["monitored"]) == [1, 2]


def test_saves_continue_although_the_counts_of_all_ranks_pass_over_all_multiples(fits):
    assert fits["shared"].saved_steps == [9, 17, 25, 33]


def test_without_a_skip_the_saves_are_at_the_multiples(fits):
    assert fits["none"].saved_steps == [8, 16, 24, 32, 40]
