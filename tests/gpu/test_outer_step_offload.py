"""The outer step and the averaged model with offloaded state, on the emulated GPU."""

from functools import partial

import pytest
import torch
from lightning.pytorch.utilities.memory import is_oom_error
from torch.utils._pytree import tree_leaves

from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo import DiLoCo, Engine, Lean, SlowMo
from tests.on_workers import simulate
from tests.pairwise import each_value


class NormalizedStep(torch.optim.SGD):
    """An outer optimizer that couples its tensors."""

    def step(self):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.01, foreach=False)
        super().step()


ALGORITHMS = {
    "slowmo": SlowMo(sync_every=2),
    "outer Adam": DiLoCo(2, outer_optimizer=partial(torch.optim.Adam, lr=0.01)),
    "coupled": DiLoCo(2, outer_optimizer=partial(NormalizedStep, lr=1.0)),
    "rows with momentum": Lean(outer_momentum=0.5),
}


def train(workers, algorithm, dtype=torch.float32, offload=None):
    """Train with a learning rate that restarts; return the weights, and the devices of the state at rest."""
    generator = torch.Generator().manual_seed(workers.rank)
    model = torch.nn.ParameterList(torch.ones(shape).to(CARD, dtype) for shape in [(128, 128), (9,), (4, 4)])
    optimizer = torch.optim.SGD(model.parameters())
    engine, devices = Engine(algorithm, [optimizer], workers, model, "raise", offload, True), set()
    for step in range(12):
        optimizer.param_groups[0]["lr"] = 1e-4 if step in (2, 3) else 0.1
        engine.before_batch()
        for p in model:
            p.grad = torch.randn(p.shape, generator=generator).to(CARD, dtype)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        if step in (8, 9):
            with engine.consensus():
                swapped = [kept for _, kept in engine.averaged_model.local_values]
                leaves = tree_leaves([swapped, [*engine.runtimes[0].state.values()]])
                devices |= {t.device.type for t in leaves if isinstance(t, torch.Tensor)}
    return [p.tolist() for p in model], devices


@pytest.mark.parametrize(("name", "dtype"), each_value(ALGORITHMS, [torch.bfloat16, torch.float32]))
def test_offloading_leaves_nothing_on_the_gpu_and_changes_no_bit(name, dtype):
    run = partial(train, algorithm=ALGORITHMS[name], dtype=dtype)
    with Pretend():
        (expected, _), _ = simulate(2, run)
        assert simulate(2, partial(run, offload="cpu"))[0] == (expected, {"cpu"})


@pytest.mark.parametrize("offload", [None, "cpu"])
def test_running_out_of_memory_in_a_sync_names_the_option_unless_it_is_set(offload):
    class Exhausting(torch.optim.SGD):
        def step(self):
            raise torch.OutOfMemoryError("CUDA out of memory.")

    with Pretend(), pytest.raises(torch.OutOfMemoryError) as raised:
        simulate(2, partial(train, algorithm=DiLoCo(2, outer_optimizer=Exhausting), offload=offload))
    assert str(raised.value).count('offload_slow_state="cpu"') == (0 if offload else 1)
    assert is_oom_error(raised.value)
