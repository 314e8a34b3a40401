"""No error of the final save costs a run its result, on whichever rank it occurs."""

import pytest
import torch

from recipes.images import ImageClassifier
from recipes.storage.record import Record
from tests.recipes.small_runs import run_all, train_here


class ReadsTheOptimizer(ImageClassifier):
    def on_save_checkpoint(self, checkpoint):
        if self.global_rank == 0:
            checkpoint["lr"] = checkpoint["optimizer_states"][0]["param_groups"][0]["lr"]


class FailsOnLastRank(ImageClassifier):
    def on_save_checkpoint(self, checkpoint):
        if self.global_rank == self.trainer.world_size - 1:
            raise RuntimeError("not today")


class CannotBeWritten(ImageClassifier):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["function"] = lambda: None


def test_the_warning_names_the_error(tmp_path):
    with pytest.warns(UserWarning, match="final weights cannot be saved.*RuntimeError: not today"):
        train_here(tmp_path, f"model._target_={__name__}.FailsOnLastRank", "trainer.max_epochs=1")
    assert Record.read(tmp_path).steps == 4


@pytest.mark.processes
def test_a_run_of_two_ranks_has_its_result_and_if_possible_its_weights(tmp_path):
    short = ["trainer.devices=2", "trainer.max_epochs=1", "trainer.limit_train_batches=2"]
    runs = {
        tmp_path / strategy / module.__name__: [
            *short,
            f"strategy={strategy}",
            f"model._target_={__name__}.{module.__name__}",
        ]
        for strategy in ("ddp", "slowmo")
        for module in (ReadsTheOptimizer, FailsOnLastRank, CannotBeWritten)
    }
    run_all(runs)
    for folder in runs:
        assert Record.read(folder).steps == 2
        saved = [torch.load(path)["lr"] > 0 for path in folder.glob("checkpoints/*.ckpt")]
        assert saved == [True] * (folder.name == "ReadsTheOptimizer")
