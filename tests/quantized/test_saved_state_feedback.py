"""With error feedback, a run that has saved continues with the bits of the run that resumes, in every loop."""

from copy import deepcopy
from functools import cache, partial
from tempfile import TemporaryDirectory

import lightning as L
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_slowmo import (
    QuantizedFabricStrategy,
    QuantizedModelParallelStrategy,
    QuantizedStrategy,
    SimulatedStrategy,
    register_quantized_fsdp_hook,
    register_quantized_hook,
)
from lightning_slowmo.communication.layout import local_shard
from tests.harness import run_trainers
from tests.strategies.models import trainer

STEPS = 4
"""The steps before a save, and those after it."""


class Layers(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(*(nn.Linear(16, 16) for _ in range(3)))

    def forward(self, x, skipped=None):
        for index, layer in enumerate(self):
            x = x if index == skipped else layer(x).tanh()
        return x.square().mean()


def batches(rank, count=STEPS):
    return torch.randn(count, 5, 16, generator=torch.Generator().manual_seed(rank))


def weights(model):
    return torch.cat([local_shard(p.detach()).flatten() for p in model.parameters()]).tolist()


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = Layers()

    def configure_model(self):
        if self.device_mesh is not None:
            fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, _):
        return self.layers(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)


def with_the_trainer(make_strategy, data, folder, devices=2):
    """Return the weights of a fit that saves after its first epoch, and those of its resume."""

    def fit(path=None):
        saves, module = L.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1), Module()
        fitting = trainer(devices, make_strategy(error_feedback=True), enable_checkpointing=True, callbacks=saves)
        fitting.fit(module, DataLoader(data, batch_size=None), ckpt_path=path)
        return weights(module)

    return fit(), fit(f"{folder}/epoch=0.ckpt")


def train(model, optimizer, rank, backward=torch.Tensor.backward, skipped=(None,) * STEPS):
    for batch, layer in zip(batches(rank), skipped, strict=True):
        optimizer.zero_grad()
        backward(model(batch, layer))
        optimizer.step()
    return weights(model)


def with_fabric(rank, path):
    """Return the weights after a save, after a load into the same objects, and after one into new objects."""

    def start():
        fabric = L.Fabric(accelerator="cpu", devices=2, strategy=QuantizedFabricStrategy(error_feedback=True))
        fabric.launch()
        model, optimizer = fabric.setup(layers := Layers(), torch.optim.SGD(layers.parameters(), 0.1))
        return fabric, {"model": model, "optimizer": optimizer}

    def resume(fabric, state):
        fabric.load(path, state)
        return train(*state.values(), rank, fabric.backward)

    fabric, state = start()
    train(*state.values(), rank, fabric.backward)
    fabric.save(path, state)
    return train(*state.values(), rank, fabric.backward), resume(fabric, state), resume(*start())


def replicated():
    model = DistributedDataParallel(Layers(), bucket_cap_mb=0.001)
    return model, register_quantized_hook(model, error_feedback=True)


def sharded():
    model, mesh = Layers(), init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    for module in *model, model:
        fully_shard(module, mesh=mesh["shard"])
    return model, register_quantized_fsdp_hook(model, mesh, error_feedback=True)


def with_a_hook(start, rank, before=(None,) * STEPS, after=(None,) * STEPS, saving=(0, 1)):
    """Return the same for a plain loop, which skips some layers before and after the save."""

    def steps(model, skipped):
        return train(model, torch.optim.SGD(model.parameters(), 0.1), rank, skipped=skipped)

    def resume(model, hook):
        model.load_state_dict(saved)
        hook.load_state_dict(of_hook)
        return steps(model, after)

    model, hook = start()
    steps(model, before)
    saved, of_hook = deepcopy(model.state_dict()), hook.state_dict() if rank in saving else None
    whole = steps(model, after)
    return (whole, resume(model, hook), resume(*start())) if len(saving) == 2 else whole


def scenarios(rank, folder):
    strategies = {
        "Trainer": partial(QuantizedStrategy, bucket_cap_mb=0.001),
        "static graph": partial(QuantizedStrategy, bits=8, bucket_cap_mb=0.001, static_graph=True),
        "FSDP": partial(QuantizedModelParallelStrategy, workers=2),
        "FSDP, one file": partial(QuantizedModelParallelStrategy, workers=2, save_distributed_checkpoint=False),
    }
    skipping = {"before": (None, 1, 1, 1), "after": (None, None, 1, None)}
    return {name: with_the_trainer(make, batches(rank), f"{folder}/{name}") for name, make in strategies.items()} | {
        "Fabric": with_fabric(rank, f"{folder}/fabric.ckpt"),
        "hook": with_a_hook(replicated, rank),
        "FSDP hook, skipped layers": with_a_hook(sharded, rank, **skipping),
        "one rank saves": with_a_hook(sharded, rank, **skipping, saving=[0]),
    }


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, scenarios, folder)


@pytest.mark.processes
@pytest.mark.parametrize(
    "loop", ["Trainer", "static graph", "FSDP", "FSDP, one file", "Fabric", "hook", "FSDP hook, skipped layers"]
)
def test_a_resume_is_exact(loop):
    for whole, *resumed in (found[loop] for found in two_ranks()):
        assert resumed == [whole] * len(resumed)


@pytest.mark.processes
def test_sharded_replicas_stay_equal_if_only_one_rank_asks_for_the_hooks_state():
    first, second = (found["one rank saves"] for found in two_ranks())
    assert first == second


def test_a_resume_of_simulated_workers_is_exact(tmp_path):
    strategy = partial(SimulatedStrategy, "quantized", workers=2)
    whole, resumed = with_the_trainer(strategy, batches(0, 2 * STEPS), tmp_path, devices=1)
    assert resumed == whole
