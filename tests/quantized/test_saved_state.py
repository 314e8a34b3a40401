"""Every loop resumes ``quantized`` with the saved settings, unless the user passes others."""

from functools import cache
from tempfile import TemporaryDirectory
from unittest.mock import patch

import lightning as L
import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import Quantized, QuantizedStrategy, register_quantized_hook
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.strategies.quantized_fsdp import QuantizedModelParallelStrategy
from tests.harness import run_trainers
from tests.strategies.quantized_fits import Module, Network, digest, images, loader

pytestmark = pytest.mark.processes

QUIET = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
QUIET["use_distributed_sampler"] = False


def with_other_defaults():
    """Return a context in which the default is 8 bits, as it might be in a later version."""
    return patch.object(Quantized.__init__, "__defaults__", (8, 5, False))


class Sharded(Module):
    def configure_model(self):
        self.network.to(memory_format=torch.contiguous_format)
        fully_shard(self.network, mesh=self.device_mesh["data_parallel"])

    def on_train_batch_end(self, *_):
        pass


def fit(rank, strategy, epochs, resume=None, save=None):
    trainer = L.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=epochs, **QUIET)
    module = Sharded() if isinstance(strategy, QuantizedModelParallelStrategy) else Module()
    trainer.fit(module, loader(rank, 2), ckpt_path=resume)
    if save:
        trainer.save_checkpoint(save)
    return local_shard(module.network.head.weight).sum().item()


def with_the_trainer(rank, path, make):
    whole, _ = fit(rank, make(), 2), fit(rank, make(), 1, save=path)
    with with_other_defaults():
        return whole, fit(rank, make(), 2, path), fit(rank, make(bits=8), 2, path)


def from_0_17(rank, path):
    checkpoint = torch.load(path, weights_only=True)
    del checkpoint["quantized_settings"], checkpoint["quantized_optimizers"]
    torch.save(checkpoint, f"{path}.{rank}")
    return fit(rank, "quantized", 2, f"{path}.{rank}")


def steps(model, optimizer, batches, backward=torch.Tensor.backward):
    for batch in batches:
        optimizer.zero_grad()
        backward(model(batch))
        optimizer.step()
    return digest(model)


def with_fabric(rank, path):
    def start():
        fabric = L.Fabric(accelerator="cpu", devices=2, strategy="quantized")
        fabric.launch()
        model, optimizer = fabric.setup(network := Network(), torch.optim.SGD(network.parameters(), 0.02))
        return fabric, {"model": model, "optimizer": optimizer}

    fabric, state = start()
    steps(*state.values(), images(rank)[:2], fabric.backward)
    fabric.save(path, state)
    whole = steps(*state.values(), images(rank)[2:], fabric.backward)
    with with_other_defaults():
        fabric, state = start()
        fabric.load(path, {"model": state["model"]})
        assert fabric.strategy.algorithm.bits == 8  # weights alone start a new run
        assert not fabric.load(path, state)
        return whole, steps(*state.values(), images(rank)[2:], fabric.backward)


def with_the_hook(rank):
    def start(**settings):
        model = DistributedDataParallel(Network())
        return model, torch.optim.SGD(model.parameters(), 0.02), register_quantized_hook(model, **settings)

    def second_half(**settings):
        model, optimizer, hook = start(**settings)
        hook.load_state_dict(saved)
        return steps(model, optimizer, images(rank)[2:])

    model, optimizer, hook = start()
    hook.passes = 3
    saved, whole = hook.state_dict(), steps(model, optimizer, images(rank)[2:])
    with with_other_defaults():
        return whole, second_half(), second_half(bits=8)


def scenarios(rank, folder):
    def sharded(**settings):
        return QuantizedModelParallelStrategy(workers=2, **settings)

    return {
        "trainer": with_the_trainer(rank, f"{folder}/ddp.ckpt", QuantizedStrategy),
        "0.17": from_0_17(rank, f"{folder}/ddp.ckpt"),
        "fabric": with_fabric(rank, f"{folder}/fabric.ckpt"),
        "hook": with_the_hook(rank),
        "fsdp": with_the_trainer(rank, f"{folder}/fsdp.ckpt", sharded),
    }


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, scenarios, folder)


@pytest.mark.parametrize("loop", ["trainer", "fabric", "hook", "fsdp"])
def test_a_resume_is_exact_after_the_defaults_have_changed_unless_the_user_passes_other_bits(loop):
    for whole, resumed, *with_eight_bits in (found[loop] for found in two_ranks()):
        assert resumed == whole
        assert whole not in with_eight_bits


def test_a_checkpoint_of_0_17_resumes_exactly_where_a_new_run_takes_four_bits():
    for found in two_ranks():
        assert found["0.17"] == found["trainer"][0]
