"""Between its syncs, lean lets the host run ahead of the GPU, and still notices overwritten weights."""

import pytest
import torch
from torch import nn

from benchmarks.compute.launches import CountingGPU, SilentWorkers
from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo import Engine, Lean, Stages, Workers, together

pytestmark = pytest.mark.filterwarnings("ignore:All workers have taken the same steps")

SHORT_OVERLAP = Lean(6, overlap=2, fragments=1)

EARLY_STAGES = Lean(Stages(dict(zip((0, 18, 42), Lean().sync_every.lengths, strict=True))))
"""The preset, with all its periods within 72 steps."""


def step_all(engine):
    """Return the last step's report."""
    for index, optimizer in enumerate(engine.replica.optimizers):
        engine.after_backward(index=index)
        optimizer.step()
        report = engine.after_step(index)
    return report


@pytest.mark.parametrize(
    ("algorithm", "deferred", "layers", "steps", "without_sync"),
    [
        (EARLY_STAGES, True, 1, 72, 30),
        (EARLY_STAGES, True, 9, 72, 30),
        (SHORT_OVERLAP, False, 1, 30, 15),
        (SHORT_OVERLAP, False, 9, 30, 15),
    ],
)
def test_no_step_without_a_sync_waits_for_the_whole_gpu(algorithm, deferred, layers, steps, without_sync):
    model = nn.ModuleList(nn.Linear(32, 3072, device="meta") for _ in range(layers))  # with blocks for every fragment
    drains = []
    with CountingGPU() as gpu:
        optimizers = [torch.optim.SGD(layer.to(CARD).parameters(), 0.1) for layer in model]
        engine = Engine(algorithm, optimizers, SilentWorkers(gpu, 0), model, defer_outer_step=deferred)
        engine.guard.check = lambda *_: None  # it needs values
        for step in range(steps):
            before = gpu.counts.copy()
            engine.before_batch()
            for p in model.parameters():
                p.grad = torch.empty_like(p)
            if step_all(engine) is None and step >= 12:
                drains.append([where for kind, where in gpu.counts - before if kind == "drains"])
    assert drains == [[]] * without_sync


@pytest.mark.parametrize("count", [1, 9])
@pytest.mark.parametrize("overwritten_at", [6, 7])
def test_an_outer_step_between_syncs_leaves_overwritten_weights_as_on_a_cpu(overwritten_at, count):
    def train(workers, device):
        model = nn.ParameterList(torch.ones(3, 2) for _ in range(count)).to(device)
        optimizers = [torch.optim.SGD([p], 0.01) for p in model]
        engine = Engine(SHORT_OVERLAP, optimizers, workers, model)
        for step in range(8):  # the sync follows step 5, and its outer step follows step 7
            for index, p in enumerate(model):
                if step == overwritten_at and index == count - 1:
                    p.data.fill_(5.0)
                p.grad = torch.full_like(p, 1.0 + workers.rank)
                engine.after_backward(index=index)
                optimizers[index].step()
                engine.after_step(index)
        return torch.stack([*model]).detach().cpu(), len(engine.runtimes[-1].overwritten)

    expected = together(Workers.simulated(2), lambda workers: train(workers, "cpu"))
    with Pretend():
        found = together(Workers.simulated(2), lambda workers: train(workers, CARD))
    assert [count for _, count in found] == [1, 1]
    torch.testing.assert_close(found, expected)
