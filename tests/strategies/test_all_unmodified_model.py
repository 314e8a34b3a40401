"""During and after training, in every loop, the user's model has no hook or attribute that it lacks under DDP."""

import copy
import io
import pickle
from contextlib import nullcontext

import lightning as L
import pytest
import torch
from lightning.fabric import Fabric
from torch.jit._script import script
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import SimulatedStrategy, SlowMoCallback, local_steps
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, traces, trainer


def unwrap(model):
    """Remove wrappers, as Accelerate, timm and many scripts do."""
    for _ in range(5):
        model = getattr(model, "module", model)
    assert not hasattr(model, "module")
    return model


class Traces(L.Callback):
    """Collects the traces in the module at the start of training, after each batch, and in validations."""

    def __init__(self):
        self.found = set()

    def collect(self, trainer, module, *_):
        assert unwrap(trainer.model) == module
        self.found |= traces(module)

    on_train_start = on_train_batch_end = on_validation_batch_end = collect


def in_trainer(rank, name, _):
    module, during = Regression(), Traces()
    trainer(2, name, max_epochs=1, callbacks=[during], limit_val_batches=1).fit(module, data(rank), data(9))
    return during.found, traces(module)


def train(rank, module, model, optimizer, backward=torch.Tensor.backward):
    found = traces(module.net)
    for inputs, _ in data(rank):
        backward(model(inputs).square().mean())
        optimizer.step()
        found |= traces(module.net)
    return found


def in_fabric(rank, name, _):
    fabric, module = Fabric(accelerator="cpu", devices=2, strategy=name), Regression()
    fabric.launch()
    model, optimizer = fabric.setup(module.net, module.configure_optimizers())
    during = train(rank, module, model, optimizer, fabric.backward)
    assert numbers(copy.deepcopy(model)) == numbers(model)  # as for a moving average
    getattr(fabric.strategy, "finish", lambda: None)()
    return during, traces(module.net)


def in_local_steps(rank, name, _):
    module = Regression()
    model, optimizer = DistributedDataParallel(module.net), module.configure_optimizers()
    with nullcontext() if name == "ddp" else local_steps(model, optimizer, name):
        during = train(rank, module, model, optimizer)
        assert b"slowmo" not in pickle.dumps(model)
    return during, traces(module.net)


class Wrapped(torch.nn.Module):
    """A model as Hugging Face's Trainer calls it."""

    def __init__(self):
        super().__init__()
        self.net = Regression().net

    def forward(self, inputs):
        return {"loss": self.net(inputs).square().mean()}


def in_hugging_face(_, name, folder):
    import transformers

    model, during = Wrapped(), set()

    class Collect(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            during.update(traces(model))

    options = {"max_steps": 8, "use_cpu": True, "disable_tqdm": True, "report_to": "none", "save_strategy": "no"}
    rows = [{"inputs": row} for row in data(0, examples=128).dataset.tensors[0]]
    callbacks = [Collect()] if name == "ddp" else [SlowMoCallback(name), Collect()]
    arguments = transformers.TrainingArguments(folder, **options)
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks).train()
    return during, traces(model)


def compare(rank, loop, folder):
    torch.distributed.init_process_group("gloo")
    return [loop(rank, name, folder) for name in ("ddp", "lean")]


@pytest.mark.processes
@pytest.mark.parametrize("loop", [in_trainer, in_fabric, in_local_steps, in_hugging_face])
def test_the_model_has_only_the_hooks_and_attributes_that_it_has_under_ddp(loop, tmp_path):
    if loop is in_hugging_face:
        pytest.importorskip("transformers")
        pytest.importorskip("accelerate")
    for ddp, lean in run_trainers(2, compare, loop, str(tmp_path)):
        for expected, found in zip(ddp, lean, strict=True):
            assert found
            assert not found - expected


def test_a_model_without_a_wrapper_can_be_copied_at_any_time_and_exported_as_the_average():
    module, calls = Regression(), []
    net, optimizer = module.net, module.configure_optimizers()
    script(net)  # it adds attributes of its own
    untouched, x = traces(net), torch.ones(2, 5)
    with local_steps(net, optimizer, "slowmo", sync_every=2) as steps:
        during = train(0, module, net, optimizer)
        assert during - untouched == {("model", "", "_forward_pre_hooks", 1)}
        with net.register_forward_pre_hook(lambda *_: calls.append(1)):
            copy.deepcopy(net)(x)
        assert calls == [1]  # a copy keeps the user's own hook
        with steps.consensus():
            assert traces(net) == untouched
            torch.testing.assert_close(script(net)(x), net(x))
            torch.testing.assert_close(torch.export.export(net, (x,), strict=True).module()(x), net(x))
        assert steps.engine.runtimes[0].outer_step_due
        net(x)
        assert not steps.engine.runtimes[0].outer_step_due
    assert traces(net) == untouched


class Clamped(Regression):
    def on_train_batch_start(self, *_):
        self.net[0].weight.data.clamp_(-0.3, 0.3)


def test_pickles_and_copies_omit_the_patches_of_simulated_workers():
    module, during = Clamped(), Traces()
    untouched = traces(module)
    trainer(1, SimulatedStrategy("lean", workers=2), max_epochs=1, callbacks=[during]).fit(module, data(0))
    assert not {trace for trace in during.found - untouched if trace[0] != "model"} - traces(module)
    assert not {trace for trace in traces(module) if trace[0] == "pickle" or trace[-1] in ("module", "__getstate__")}


def test_trainer_model_acts_as_the_module_and_has_the_attributes_of_ddps_wrapper():
    class Scripted(Regression):
        def forward(self, x):
            return self.net(x)

        def on_train_end(self):
            model, file, x = self.trainer.model, io.BytesIO(), torch.ones(1, 5)
            with model.no_sync():
                model.note = model.module
            assert vars(self)["_modules"].pop("note") is self
            assert isinstance(model, Scripted)
            assert torch.equal(model(x), self(x))
            assert list(model.state_dict()) == list(self.state_dict())
            assert type(copy.deepcopy(model)) is Scripted
            torch.save(model.net, file)
            self.checked = True

    module, fitting = Scripted(), trainer(1, SimulatedStrategy("slowmo", workers=2))
    fitting.fit(module, data(0))
    assert module.checked
    assert fitting.model is module


@pytest.mark.parametrize("compiled", ["model", "step"])
def test_a_compiled_model_trains_as_an_eager_one_without_recompiling_after_validations(compiled):
    def backend(graph, _):
        graphs.append(graph)
        return graph

    def trained(compiled):
        module, counts = Regression(), []
        net, optimizer = module.net, module.configure_optimizers()
        model = torch.compile(net, backend=backend) if compiled == "model" else net

        def step(inputs):
            return model(inputs).square().mean()

        step = torch.compile(step, backend=backend) if compiled == "step" else step
        with local_steps(net, optimizer, "slowmo", sync_every=2) as steps:
            for inputs, _ in data(0):
                step(inputs).backward()
                optimizer.step()
                optimizer.zero_grad()
                with steps.consensus(), torch.no_grad():
                    step(inputs)
                counts.append(len(graphs))
        assert len(set(counts)) == 1
        return numbers(net)

    graphs = []
    torch.compiler.reset()
    assert trained(compiled) == trained(None)
    assert graphs
