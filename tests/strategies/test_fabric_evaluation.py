"""A Fabric script that evaluates without ``consensus()`` or ``finish()``."""

import warnings

import pytest
import torch
from lightning.fabric import Fabric

from lightning_slowmo import SlowMo, SlowMoFabricStrategy
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers


def train(rank, evaluators=(), labels_itself=False):
    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(SlowMo(sync_every=5)))
    fabric.launch()
    module, outputs = Regression(), []
    model, optimizer = fabric.setup(module.net, module.configure_optimizers())

    @torch.inference_mode()
    def predict():
        outputs.append(model.eval()(torch.ones(5)).item())

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            for inputs, targets in data(rank):
                if labels_itself:
                    predict()
                fabric.backward((model.train()(inputs) - targets).square().mean())
                optimizer.step()
                optimizer.zero_grad()
            if rank in evaluators:
                predict()
    fabric.strategy.finish()
    predict()
    warned = sum("one worker's weights" in str(each.message) for each in caught)
    return {"outputs": outputs, "warned": warned, "end": numbers(model), "sent": fabric.strategy.report.bytes_sent}


def train_all(rank):
    return train(rank), train(rank, (0, 1)), train(rank, (0,)), train(rank, labels_itself=True)


@pytest.mark.processes
def test_all_ranks_evaluate_the_average_one_alone_is_warned_and_training_is_unchanged():
    (plain, together, alone, labelling), (_, together_there, *_) = run_trainers(2, train_all)
    assert together["outputs"] == together_there["outputs"]
    assert together["outputs"][-2] == plain["outputs"][0]
    assert [each["warned"] for each in (together, alone, labelling)] == [0, 1, 0]
    assert plain["end"] == together["end"] == alone["end"] == labelling["end"]
    assert labelling["sent"] == plain["sent"]
