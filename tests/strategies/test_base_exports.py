"""What the user's hooks take out of a fit is the average, on processes and on simulated workers."""

import pytest
import torch
from lightning.pytorch.callbacks import Callback, LambdaCallback, ModelCheckpoint
from torch.nn.utils import parameters_to_vector

from lightning_slowmo import SimulatedStrategy, SlowMo, SlowMoStrategy
from tests.engine.merging import Merging
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

SLOWMO = SlowMo(sync_every=5)  # an epoch has 8 steps


class Exporting(Regression):
    def on_train_epoch_end(self):
        self.exported = numbers(self)


class Adapted(Regression):
    def __init__(self):
        super().__init__()
        self.net[0] = Merging()

    def on_train_batch_start(self, *_):
        self.train()

    def on_train_epoch_end(self):
        self.exported = numbers(self)


class EMA(Callback):
    def __init__(self):
        self.weights, self.history = {}, []

    def on_train_start(self, trainer, module):
        self.weights = self.weights or {name: p.detach().clone() for name, p in module.named_parameters()}
        self.history.append(parameters_to_vector(module.parameters()).tolist())

    def on_train_batch_end(self, trainer, module, *_):
        self.history.append(parameters_to_vector(module.parameters()).tolist())
        self.weights = {name: self.weights[name].lerp(p.detach(), 0.3) for name, p in module.named_parameters()}

    def state_dict(self):
        return self.weights

    def load_state_dict(self, state):
        self.weights = state


class Recorder(Callback):
    """Keeps its rank's own tensors, which have the shapes of the weights."""

    def on_train_start(self, trainer, module):
        self.gradients = [-(1 + trainer.global_rank) * p.detach() for p in module.parameters()]
        self.first = [t.tolist() for t in self.gradients]


def listed(tensors):
    return [t.double().flatten().tolist() for t in tensors.values()]


def fit(rank, module, *callbacks, validates=False, resume=None):
    """Train on two processes, or without a rank on two simulated workers with the same batches."""
    simulated = rank is None
    strategy = SimulatedStrategy(SLOWMO, workers=2) if simulated else SlowMoStrategy(SLOWMO)
    batches = [each for pair in zip(data(0), data(1), strict=True) for each in pair] if simulated else [*data(rank)]
    saves = any(isinstance(each, ModelCheckpoint) for each in callbacks)
    options = {"callbacks": [*callbacks], "enable_checkpointing": saves, "max_epochs": 3}
    loader = torch.utils.data.DataLoader(batches, batch_size=None)
    trainer(2 - simulated, strategy, **options).fit(module, loader, data(9, 4) if validates else None, ckpt_path=resume)
    return numbers(module), strategy.report.bytes_sent


def export(rank, folder):
    found, seen = {}, []
    found["plain"], found["validated"] = fit(rank, Regression()), fit(rank, Regression(), validates=True)
    found["module"] = fit(rank, module := Exporting(), validates=True)
    found["by module"] = module.exported
    alone = [] if rank else [LambdaCallback(on_train_epoch_end=lambda _, module: seen.append(numbers(module)))]
    found["callback"], found["by callback"] = fit(rank, Regression(), *alone), seen
    found["ema"] = fit(rank, Regression(), ema := EMA(), ModelCheckpoint(folder, "{epoch}", save_top_k=-1))
    fit(rank, Regression(), resumed := EMA(), ModelCheckpoint(f"{folder}/b"), resume=f"{folder}/epoch=0.ckpt")
    found["history"], found["emas"] = ema.history, (listed(ema.weights), listed(resumed.weights))
    fit(rank, module := Adapted(), validates=True)
    fit(rank, Regression(), recorder := Recorder(), validates=True)
    found["recorded"] = recorder.first, [t.tolist() for t in recorder.gradients]
    found["damage"] = module.net[0].damage()
    found["saved"] = [torch.load(f"{folder}/epoch={epoch}.ckpt") for epoch in range(3)]
    found["saved"] = [(listed(each["state_dict"]), listed(each["callbacks"]["EMA"])) for each in found["saved"]]
    return found


@pytest.fixture(scope="module", params=[pytest.param("processes", marks=pytest.mark.processes), "simulated"])
def found(request, tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("exports"))
    return export(None, folder) if request.param == "simulated" else run_trainers(2, export, folder)[0]


def test_hooks_at_the_end_of_an_epoch_see_the_checkpoints_weights_even_if_only_rank_zero_has_them(found):
    assert found["by callback"] == [weights for weights, _ in found["saved"]]
    assert found["by module"] == found["by callback"][-1]


def test_exports_do_not_change_training(found):
    assert found["plain"][0] == found["module"][0] == found["callback"][0] == found["ema"][0]


def test_only_a_hook_of_the_users_costs_an_average_and_it_shares_a_validations(found):
    assert found["plain"][1] < found["callback"][1]
    assert found["module"][1] == pytest.approx(found["validated"][1], rel=0.02)


def test_a_callbacks_moving_average_is_worker_0s_and_resumes_exactly(found):
    expected = None
    for weights in map(torch.tensor, found["history"]):
        expected = weights if expected is None else expected.lerp(weights, 0.3)
    assert [x for tensor in found["saved"][-1][1] for x in tensor] == pytest.approx(expected.tolist(), abs=1e-6)
    assert found["emas"][0] == found["emas"][1]


def test_tensors_that_only_have_the_shapes_of_the_weights_stay_each_ranks_own(found):
    assert found["recorded"][0] == found["recorded"][1]


def test_validating_a_layer_that_merges_its_adapter_keeps_its_frozen_weights(found):
    assert found["damage"] < 1e-5
