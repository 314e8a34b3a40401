"""Changing the flag from ``ddp`` to ``quantized`` changes nothing but the all-reduce."""

import copy
import gc
import threading
import warnings
from contextlib import nullcontext
from functools import cache, partial

import lightning as L
import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo import QuantizedStrategy, register_quantized_hook
from lightning_slowmo.quantized.ddp_hook import bucket_options
from tests.harness import busy, run, run_trainers
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import Module, Network, images, loader

pytestmark = pytest.mark.processes


class OwnTarget(L.LightningModule):
    """Computes its target under ``no_grad``. If torch.compile cuts the graph there, the encoder loses its gradient."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Linear(512, 512)
        self.value = nn.Sequential(nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 512))

    def forward(self, states):
        features = self.encoder(states)
        with torch.no_grad():
            target = 1 + 0.9 * self.value(features[1:])
        return (self.value(features[:-1]) - target).square().mean()

    def training_step(self, states):
        return self(states)

    def on_after_backward(self):
        self.gradient = self.encoder.bias.grad  # of a vector, which is sent exactly

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def compiled_gradients(rank):
    states, found = torch.randn(8, 512, generator=torch.Generator().manual_seed(rank)), {}
    for name in ("ddp", "quantized"):
        torch.compiler.reset()
        module, fitting = OwnTarget(), trainer(2, f"{name}_find_unused_parameters_true", max_epochs=1)
        fitting.fit(torch.compile(module, backend="aot_eager"), DataLoader(states, 8))
        found[name] = module.gradient
    torch.compiler.reset()
    ddp = DistributedDataParallel(OwnTarget(), bucket_cap_mb=0.1, find_unused_parameters=True)
    compiled = torch.compile(ddp, backend="aot_eager")
    register_quantized_hook(compiled)
    compiled(states).backward()
    return found | {"plain": ddp.module.encoder.bias.grad}


class AccumulatesByHand(Module):
    def __init__(self, no_sync):
        super().__init__()
        self.automatic_optimization, self.skips_sync = False, no_sync

    def training_step(self, batch, index):
        optimizer, last = self.optimizers(), index % 2 == 1
        with optimizer.toggle_model(sync_grad=last) if self.skips_sync else nullcontext():
            self.manual_backward(self.network(batch))
        if last:
            optimizer.step()
            optimizer.zero_grad()


def fit(make, rank, **options):
    trainer(2, "quantized", **options).fit(make(), loader(rank))


def loop(actions, rank, **options):
    """Repeat some actions: a backward pass with a "sync" or a "local" one, "step", and "drop" or "zero" gradients."""
    model = DistributedDataParallel(Network(), bucket_cap_mb=0.01, **options)
    register_quantized_hook(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for action in actions.split() * 3:
        if action == "step":
            optimizer.step()
        elif action in ("drop", "zero"):
            optimizer.zero_grad(set_to_none=action == "drop")
        else:
            with model.no_sync() if action == "local" else nullcontext():
                model(images(rank)[0]).backward()


ROUND_AGAIN = {
    "plain": partial(loop, "sync sync step drop"),
    "views of buckets": partial(loop, "sync sync step zero", gradient_as_bucket_view=True),
    "static graph": partial(loop, "sync sync step drop", static_graph=True),
    "later in a run": partial(loop, "sync step zero " * 10 + "sync"),
    "manual optimization": partial(fit, partial(AccumulatesByHand, no_sync=False)),
}
ROUND_ONCE = {
    "no_sync": partial(loop, "local local sync step drop"),
    "two passes per step, as in SAM": partial(loop, "sync drop sync step drop"),
    "skipped steps": partial(loop, "local sync zero", gradient_as_bucket_view=True),
    "a discriminator": partial(loop, "drop sync step sync"),
    "toggle_model": partial(fit, partial(AccumulatesByHand, no_sync=True)),
    "accumulate_grad_batches": partial(fit, Module, accumulate_grad_batches=2),
}


def count_warnings(train, rank):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(rank)
    return sum("accumulated without no_sync" in str(each.message) for each in caught)


def refusals():
    """Return the error of each mode of DDP that the hook cannot serve, under the name that it must contain."""
    models = {"fp16_compress_hook": DistributedDataParallel(Network())}
    models["fp16_compress_hook"].register_comm_hook(None, fp16_compress_hook)
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        models["python_reducer"] = DistributedDataParallel(Network())
    delayed, stepping = Network(), Network()
    trained = [*delayed.named_parameters()]
    delayed.frozen = nn.Linear(1, 1).requires_grad_(False)  # from which DDP takes its device
    models["delay_all_reduce_named_params"] = DistributedDataParallel(
        delayed, delay_all_reduce_named_params=trained, param_to_hook_all_reduce=delayed.head.bias
    )
    _apply_optimizer_in_backward(torch.optim.SGD, stepping.parameters(), {"lr": 0.1})
    models["_apply_optimizer_in_backward"] = DistributedDataParallel(stepping)
    models["contains 2 DDP models"] = nn.ModuleList(DistributedDataParallel(Network()) for _ in range(2))
    errors = {}
    for name, model in models.items():
        with pytest.raises((ValueError, RuntimeError)) as raised:
            register_quantized_hook(model)
        errors[name] = str(raised.value)
    return errors


def test_the_python_reducer_gets_no_list_of_buckets_that_ddp_would_refuse_first():
    with Pretend():
        model = nn.ParameterList([torch.zeros(8, device=CARD)])
        assert "bucket_cap_mb_list" in bucket_options(model, {})
        with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
            assert not bucket_options(model, {})


def hook_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("slowmo-hook")]


def threads_before_and_after_discarding(rank):
    fabric = L.Fabric(strategy="quantized", accelerator="cpu", devices=2)
    fabric.launch()
    for _ in range(3):
        model = fabric.setup(Network())
        fabric.backward(model(images(rank)[0]))
    before = hook_threads()
    del model
    gc.collect()
    for thread in before:
        thread.join(5 * busy())
    return len(before), len(hook_threads()), fabric.strategy.report.count


def passes_of_a_copy(rank):
    model = DistributedDataParallel(Network())
    register_quantized_hook(model)
    model(images(rank)[0]).backward()
    twin = copy.deepcopy(model)
    hook = register_quantized_hook(twin)
    twin(images(rank)[0]).backward()
    return hook.passes


def scenarios(rank):
    fit(Module, rank)
    return {
        "warnings": {name: count_warnings(train, rank) for name, train in (ROUND_AGAIN | ROUND_ONCE).items()},
        "threads": threads_before_and_after_discarding(rank),
        "copy": passes_of_a_copy(rank),
        "compiled": compiled_gradients(rank),
        "refusals": refusals(),
    }


@cache
def first_rank():
    return run_trainers(2, scenarios)[0]


@pytest.mark.parametrize("name", ["quantized", "plain"])
def test_a_compiled_model_gets_the_gradients_of_ddp(name):
    gradients = first_rank()["compiled"]
    assert gradients["ddp"].any()
    torch.testing.assert_close(gradients[name], gradients["ddp"], rtol=0, atol=0)


def test_only_accumulation_without_no_sync_warns_and_only_once():
    assert first_rank()["warnings"] == dict.fromkeys(ROUND_AGAIN, 1) | dict.fromkeys(ROUND_ONCE, 0)


def test_a_mode_that_the_hook_cannot_serve_is_refused_by_name():
    for name, error in first_rank()["refusals"].items():
        assert name in error
    with pytest.raises(ValueError, match="mixed_precision: use precision="):
        QuantizedStrategy(mixed_precision=torch.nn.parallel.distributed._MixedPrecision(torch.bfloat16))


def test_discarded_models_release_their_threads_and_stay_in_the_report():
    before, after, all_reduces = first_rank()["threads"]
    assert before > 0
    assert (after, all_reduces) == (0, 3)


def test_a_copy_of_a_hooked_model_takes_a_hook_of_its_own():
    assert first_rank()["copy"] == 1


def uneven_gradients(rank, hooked, by_all, options):
    """Return a vector's and a matrix's gradient in each step. The ranks run out of inputs one after another."""
    model, found = DistributedDataParallel(Network(), bucket_cap_mb=0.01, **options), []
    if hooked:
        register_quantized_hook(model, bits=8)
    with model.join(divide_by_initial_world_size=by_all):
        for batch in images(rank, 5 - rank):
            model.zero_grad()
            model(batch).backward()
            found.append((model.module.head.bias.grad.clone(), model.module.hidden.weight.grad.clone()))
    return found


def with_uneven_inputs(rank):
    settings = [(True, {}), (False, {}), (False, {"find_unused_parameters": True, "gradient_as_bucket_view": True})]
    for setting in settings:
        exact, hooked = uneven_gradients(rank, False, *setting), uneven_gradients(rank, True, *setting)
        for (ddp_vector, ddp_matrix), (vector, matrix) in zip(exact, hooked, strict=True):
            torch.testing.assert_close(vector, ddp_vector)
            assert 0 < (matrix - ddp_matrix).norm() < 0.03 * ddp_matrix.norm()  # a wrong divisor gives a third


def test_uneven_inputs_divide_as_under_ddp():
    run(3, with_uneven_inputs)
