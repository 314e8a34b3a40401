"""``lean`` warns once over Muon, and its remedies train without a warning."""

import re
import warnings

import pytest
import torch
from torch.optim import AdamW, Muon

from lightning_slowmo import Engine, Lean, Quantized, Workers, together
from lightning_slowmo.plan import written

pytestmark = pytest.mark.core


def warnings_of(algorithm, kinds, size=2):
    def train(workers):
        parameters = [torch.nn.Parameter(torch.zeros(8, 8)) for _ in kinds]
        optimizers = [kind([p]) for kind, p in zip(kinds, parameters, strict=True)]
        engine = Engine(algorithm, optimizers, workers)
        for _ in range(13):
            for p in parameters:
                p.grad = torch.eye(8) + workers.rank
            engine.after_backward()
            for index, optimizer in enumerate(optimizers):
                optimizer.step()
                engine.after_step(index)
        engine.finish()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        together(Workers.simulated(size), train)
    return [str(each.message) for each in caught if each.category is UserWarning]


def test_muon_beside_adam_gets_one_warning_whose_remedies_get_none():
    (warning,) = warnings_of(Lean(), [AdamW, Muon])
    assert warning.startswith("Muon orthogonalizes")
    assert "use the quantized strategy" in warning
    local_steps = written(re.search(r"SlowMo\(.*\)", warning)[0])
    assert warnings_of(local_steps, [AdamW, Muon]) == warnings_of(Quantized(error_feedback=True), [AdamW, Muon]) == []


def test_a_muon_from_another_library_is_named():
    (warning,) = warnings_of(Lean(), [type("SingleDeviceMuonWithAuxAdam", (AdamW,), {})])
    assert warning.startswith("SingleDeviceMuonWithAuxAdam orthogonalizes")


def test_adam_and_a_single_worker_get_no_warning():
    assert warnings_of(Lean(), [AdamW]) == warnings_of(Lean(), [Muon], size=1) == []
