"""The collectives of a period do not grow with the optimizer's parameter groups."""

from unittest.mock import patch

import pytest
import torch

from lightning_slowmo import APMSqueeze, Engine, SlowMo, TopK, Uniform
from lightning_slowmo.communication.workers import SimulatedWorkers
from tests.on_workers import simulate


def collectives(algorithm, per_tensor):
    def train(workers):
        parameters = [torch.nn.Parameter(torch.zeros(8, 8)) for _ in range(20)]
        optimizer = torch.optim.Adam([{"params": [p]} for p in parameters] if per_tensor else parameters)
        engine = Engine(algorithm, [optimizer], workers)
        for step in range(12):
            for p in parameters:
                p.grad = torch.full_like(p, step - 9 * workers.rank)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.finish()

    with patch.object(SimulatedWorkers, "_exchange", autospec=True, side_effect=SimulatedWorkers._exchange) as exchange:
        simulate(2, train, largest=10**6)
    return exchange.call_count


ALGORITHMS = [
    *("slowmo", "diloco", "lean", "allreduce", "sgp", "osgp", "iso_loco", "qprsgd", "choco_sgd"),
    SlowMo(compressor=Uniform(3)),
    SlowMo(compressor=TopK(0.1)),
    SlowMo(inner_buffers="average"),
    APMSqueeze(warmup_steps=2, uncompressed_below=1),
]


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_group_for_each_tensor_takes_as_many_collectives_as_one_group(algorithm):
    assert collectives(algorithm, per_tensor=True) == collectives(algorithm, per_tensor=False)
