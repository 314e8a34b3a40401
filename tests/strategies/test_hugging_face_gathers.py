"""The warning and the manual's remedy for Trainers that gather values in every step, as trl's do."""

import warnings
from pathlib import Path

import pytest

from lightning_slowmo import LocalSGD, SlowMoCallback
from tests.docs.pages import blocks_of
from tests.harness import run_trainers
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import numbers

pytestmark = [pytest.mark.processes, needs_transformers]

GUIDE = Path(__file__).parents[2] / "docs" / "how-to" / "other-loops.md"


def keep_metrics_local(trainer):
    names = {}
    exec(next(block.body for block in blocks_of(GUIDE) if "def keep_metrics_local" in block.body), names)
    names["keep_metrics_local"](trainer)


def train(folder, algorithm, is_remedied):
    """Return the warnings, the weights, and how many values each gather has returned in training and afterwards."""
    import transformers

    class Gathering(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            loss = model(**inputs)["loss"]
            count_gathered(loss.detach())
            return loss

    def count_gathered(value):
        gathers = trainer.accelerator.gather, trainer.accelerator.gather_for_metrics
        counts.append(tuple(gather(value).numel() for gather in gathers))

    counts = []
    trainer = trainer_of(model := Network(), folder, SlowMoCallback(algorithm), kind=Gathering)
    if is_remedied:
        keep_metrics_local(trainer)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train()
    count_gathered(model.layer.bias[0].detach())
    messages = [str(each.message) for each in caught if "waited for one another" in str(each.message)]
    return messages, numbers(model), counts


def train_in_three_ways(rank, folder):
    return train(folder, LocalSGD(3), False), train(folder, LocalSGD(3), True), train(folder, "quantized", False)


def test_the_warning_names_both_gathers_and_each_of_its_remedies_ends_it(tmp_path):
    waiting, local, quantized = run_trainers(2, train_in_three_ways, tmp_path)[0]
    (message,) = waiting[0]
    assert "accelerator.gather and gather_for_metrics" in message
    assert "GRPOTrainer, leave it and use SlowMoCallback('quantized')" in message
    assert local == ([], waiting[1], [(1, 1)] * 4 + [(2, 2)])
    assert (quantized[0], quantized[2]) == ([], [(2, 2)] * 5)
