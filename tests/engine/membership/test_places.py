"""Ranks that wait in different places get an error that says where each one waits."""

import re

import pytest

from lightning_slowmo.communication.user_collectives import METHODS
from lightning_slowmo.engine.membership import places
from lightning_slowmo.engine.membership.control import _digest
from lightning_slowmo.strategies.lightning.small_messages import place_of
from tests.harness import run_trainers
from tests.strategies.lone_skips import Skipping, fit
from tests.strategies.models import Regression, data, trainer


def test_no_two_places_share_a_digest():
    own = [value for name, value in vars(places).items() if name.isupper() and isinstance(value, str)]
    names = {*own, *METHODS, *map(place_of, (None, [], 1)), "monitored_barrier", "rank_zero_first"}
    assert len({*map(_digest, names)}) == len(names)


class CallsByStep(Skipping):
    """Rank 0 reaches step 4 in the batch after which rank 1, one step behind, validates."""

    def __init__(self, call, folder):
        super().__init__({(1, 1)})
        self.call, self.folder = call, folder

    def on_train_batch_end(self, *_):
        if self.global_step == 4 and self.call == "save":
            self.trainer.save_checkpoint(self.folder / "own.ckpt")
        elif self.global_step == 4:
            print(self.trainer.log_dir)


def call_by_step(rank, call, folder):
    fit(rank, CallsByStep(call, folder), val_check_interval=4)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("call", "place"), [("save", r"a checkpoint \(.*save_checkpoint"), ("log_dir", r"a broadcast .*trainer\.log_dir")]
)
def test_the_error_has_each_ranks_line_and_steps_and_the_idiom(call, place, tmp_path):
    errors = run_trainers(2, call_by_step, call, tmp_path, expect_failure=True)
    first, second = (error.splitlines()[0] for error in errors)
    assert first == second
    assert re.search(rf"Rank 0 waits before {place}.* at global_step 4\. Rank 1", first)
    assert re.search(r"Rank 1 waits before a validation .* at global_step 3\. .*zero_grad\(\)", first)


class ExportsOnRankZero(Regression):
    def on_train_epoch_end(self):
        if self.global_rank:
            self.trainer.save_checkpoint(self.path)
            return
        with self.trainer.strategy.consensus():
            self.trainer.save_checkpoint(self.path)


def save_within_consensus_on_rank_zero(rank, path):
    module = ExportsOnRankZero()
    module.path = path
    trainer(2, "slowmo", max_epochs=1).fit(module, data(rank))


@pytest.mark.processes
def test_a_rank_may_load_the_average_by_itself_for_a_checkpoint_that_all_save(tmp_path):
    run_trainers(2, save_within_consensus_on_rank_zero, tmp_path / "own.ckpt")
    assert (tmp_path / "own.ckpt").exists()


def test_many_ranks_in_one_place_are_named_together():
    text = str(places.mismatch_error(["here"] * 31 + ["there"]))
    assert "Ranks 0, 1, 2, 3, 4, 5, 6, 7 and 23 more wait here. Rank 31 waits there." in text
