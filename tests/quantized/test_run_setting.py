"""The bytes that a run's advice expects of a preset are those that the preset then sends."""

import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Lean, Quantized, Workers, together
from lightning_slowmo.quantized.run_setting import setting_of
from lightning_slowmo.runtime.model_tensors import embedding_tables

ROWS, TOUCHED = 4000, 100

MODELS = {
    "dense": lambda: nn.Sequential(nn.Linear(64, 256), nn.Linear(256, 256)),
    "thin": lambda: nn.Sequential(nn.Linear(64, 8, bias=False), nn.Linear(8, 4096, bias=False)),
    "edges and vectors": lambda: nn.Sequential(nn.Linear(64, 500), nn.LayerNorm(500), nn.Linear(500, 100)),
    "table": lambda: nn.Sequential(nn.Embedding(ROWS, 64), nn.Linear(64, 128)),
}
PRESETS = {"quantized": Quantized(), "quantized_2bit": Quantized(2), "lean": Lean(sync_every=1, overlap=0)}


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize("kind", MODELS)
def test_the_expected_bytes_are_within_three_percent_of_those_sent(kind, preset):
    def train(workers):
        torch.manual_seed(0)
        model = MODELS[kind]()
        optimizer = torch.optim.Adam(model.parameters())
        engine = Engine(PRESETS[preset], [optimizer], workers, model)
        for _ in range(2):
            before = workers.payload
            model(torch.arange(TOUCHED) if kind == "table" else torch.randn(4, 64)).square().mean().backward()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        touched = dict.fromkeys(embedding_tables(model), TOUCHED / ROWS)
        return workers.payload - before, setting_of(preset, [*model.parameters()], 2, {"Adam": True}, touched)

    sent, setting = together(Workers.simulated(2), train)[0]
    assert setting.payloads[preset] == pytest.approx(sent, rel=0.03)
