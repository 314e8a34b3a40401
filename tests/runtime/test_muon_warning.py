"""``lean`` and ``slowmo`` warn once over Muon, and their remedy trains without a warning."""

import re
import warnings

import pytest
import torch
from torch.optim import AdamW, Muon

from lightning_slowmo import AllReduce, Engine, Lean, Quantized, SlowMo, Workers, together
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


def test_muon_beside_adam_gets_one_warning_whose_remedy_gets_none():
    (of_lean,) = warnings_of(Lean(), [AdamW, Muon])
    (of_slowmo,) = warnings_of(written(re.search(r"SlowMo\(.*\)", of_lean)[0]), [AdamW, Muon])
    assert re.match("Muon orthogonalizes .* lean .* use the quantized strategy", of_lean)
    assert re.match("Muon orthogonalizes .* slowmo.* use the quantized strategy", of_slowmo)
    assert warnings_of(Quantized(error_feedback=True), [AdamW, Muon]) == []


def test_a_muon_from_another_library_is_named():
    (warning,) = warnings_of(Lean(), [type("SingleDeviceMuonWithAuxAdam", (AdamW,), {})])
    assert warning.startswith("SingleDeviceMuonWithAuxAdam orthogonalizes")


def test_adam_a_single_worker_and_averaged_gradients_get_no_warning():
    for algorithm in (Lean(), SlowMo()):
        assert warnings_of(algorithm, [AdamW]) == warnings_of(algorithm, [Muon], size=1) == []
    assert warnings_of(SlowMo(AllReduce()), [Muon]) == []
